"""A lock is a strong key with a TTL, which its holder keeps renewing.

A request for the lock can still succeed after its caller has given up. So the requests are made in
the background, which waits for the result of the last request, and releases the lock if the caller
no longer wants it.
"""

from __future__ import annotations

import math
import os
import threading
import time
from contextlib import suppress
from functools import partial
from urllib.parse import quote

from .driver import Event
from .error import LOG, Error, ignoring
from .nodes import Nodes
from .retry import PAUSE, Kind, Request, send, uuid7
from .value import Object, as_json, duration, is_strong

WAIT_MAX = 1  # how long one request waits on the node
GRACE = 2  # how long a caller that gives up still waits for the last request


class Lock:
    """A held lock. `token` is the fencing token, which is greater than that of any earlier
    holder."""

    token: int

    def __init__(self, nodes: Nodes, key: str, ttl: float) -> None:
        if not is_strong(key):
            raise ValueError(f"only a lock under strong/ holds on all nodes; use strong/{key}")
        if ttl < 1:
            raise ValueError("ttl must be at least 1 second, so that the lock can be renewed")
        self._nodes, self._key, self._ttl = nodes, key, ttl
        self._mine = {"text": uuid7()}
        self._lease = {**self._mine, "ttl": duration(ttl)}
        self._pid = os.getpid()
        self._renewed = -math.inf
        self._may_hold = self._was_taken = False
        # Why the lock is not held yet.
        self._error: Exception | None = Error("lock_timeout", f"{key} could not be taken in time")
        self._driver = nodes.driver
        self._is_decided, self._is_lost, self._is_unwanted = Event(), Event(), Event()
        self._has_ended = Event()  # whether the work in the background has
        self._grace: float | None = 0  # how long `_give_up` waits for that

    @property
    def held(self) -> bool:
        """Whether the lock is still held. If the lock cannot be renewed, this turns false while a
        third of the lease is left, so that your work has time to stop."""
        if self._pid != os.getpid():
            return False
        if self._time_left() < 0:
            self._is_lost.set()
        return not (self._is_lost.is_set() or self._is_unwanted.is_set())

    def _time_left(self) -> float:
        return self._renewed + self._ttl * 2 / 3 - time.monotonic()

    async def _acquire(self, timeout: float | None, cancel: threading.Event | None = None) -> None:
        """However this ends, `_give_up` must follow."""
        timeout = math.inf if timeout is None else max(timeout, 0)
        deadline = time.monotonic() + (timeout or math.inf) + GRACE
        is_cancelled = cancel.is_set if cancel else lambda: False
        if not is_cancelled():
            self._grace = GRACE
            self._driver.spawn(partial(self._run, timeout))
        while not (is_cancelled() or self._is_decided.is_set()):
            if (left := deadline - time.monotonic()) < 0:
                self._grace = 0
                break
            await self._driver.wait(self._is_decided, min(left, PAUSE if cancel else 10 * PAUSE))
        if is_cancelled():
            raise Error("cancelled", f"the wait for {self._key} was cancelled")
        if error := self._error:
            raise error
        self._grace = None

    async def _give_up(self) -> None:
        if self._pid == os.getpid():
            self._is_unwanted.set()
            await self._driver.wait(self._has_ended, self._grace)

    def _check(self, was_held: bool) -> None:
        """Fails unless the lock has lasted until the end of the block."""
        if self._pid == os.getpid() and (self._was_taken or not was_held):
            raise Error("lock_lost", f"{self._key} was taken away or could not be renewed in time")

    async def _run(self, timeout: float) -> None:
        try:
            if await self._wait(timeout):
                self._error = None
        except Exception as error:
            self._error = error
        self._is_decided.set()
        try:
            if not self._error:
                self._driver.spawn(self._keep)
                # A holder that has lost the lock needs the rest of the lease to stop.
                await self._driver.wait(self._is_unwanted)
            if self._may_hold:
                await self._release()
        finally:
            self._has_ended.set()

    async def _wait(self, timeout: float) -> bool:
        deadline = time.monotonic() + timeout
        while True:
            try:
                wait = min(deadline - time.monotonic(), WAIT_MAX)
                self._may_hold = await self._create(wait, timeout)
                if self._may_hold and await self._begin():
                    return True
            except Error as error:
                in_doubt = error.code == "outcome_unknown"
                self._may_hold |= in_doubt
                if not timeout or not (in_doubt or self._nodes.may_pass(error)):
                    raise
                LOG.warning("still waiting for the lock %s: %s", self._key, error)
                await self._driver.wait(self._is_unwanted, 5 * PAUSE)
            if self._is_unwanted.is_set() or time.monotonic() >= deadline:
                return False

    async def _create(self, wait: float, timeout: float) -> bool:
        """Returns whether the key now names this holder."""
        request = self._request({"absent": True}, self._lease)
        if wait >= 0.001:
            request.path += f"?wait={duration(wait)}"
            # A frozen node must not use up the whole wait.
            share = max(timeout / self._nodes.count, WAIT_MAX)
            request.timeout = min(self._nodes.timeout, share) + wait
        try:
            await send(self._nodes, request)
        except Error as error:
            if error.code != "precondition_failed":
                raise
            # An earlier attempt may have taken the lock.
            return bool((error.current or {}).get("text") == self._mine["text"])
        return True

    async def _begin(self) -> bool:
        """It is unknown when a new lease began, so this begins it again."""
        self._renewed = time.monotonic()
        with ignoring("precondition_failed"):
            reply = await send(self._nodes, self._request(self._mine, self._lease))
            self.token = reply.body["timestamp"]
            return time.monotonic() < self._renewed + self._ttl / 3
        return False

    async def _keep(self) -> None:
        with suppress(Error):
            while not await self._driver.wait(self._is_unwanted, self._time_left() - self._ttl / 3):
                sent = time.monotonic()
                await self._swap_within(self._ttl / 3, self._lease)
                if not self.held:
                    break
                self._renewed = sent
        self._is_lost.set()

    async def _release(self) -> None:
        limit = min(self._ttl / 3, max(self._nodes.retry_for, self._nodes.timeout))
        try:
            await self._swap_within(limit, {"delete": True})
        except Error as error:  # if no node answers, the lock expires
            self._was_taken = error.code == "precondition_failed"

    async def _swap_within(self, limit: float, change: Object) -> None:
        request = self._request(self._mine, change)
        # Each node gets its share of the time, in case one of them hangs.
        request.timeout, request.retry_for = limit / self._nodes.count, limit
        await send(self._nodes, request)

    def _request(self, expected: Object, change: Object) -> Request:
        body = as_json({"expected": expected, **change})
        # A renewal cannot wait, and a wait for the lock would hold up the queue.
        return Request("POST", f"/cas/{quote(self._key)}", Kind.WRITE, True, body, skips_queue=True)
