"""Chooses the node for each call.

Swaps of a local key are only atomic on one node, so all processes should use the same one: the
first node of the list that works. When a call fails on that node, the client fails over to the next
node. It then probes the earlier nodes in the background, and returns to the first that has
recovered.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import SplitResult

from .driver import Driver
from .error import Error
from .fork import GUARD
from .options import Token
from .seen import SeenWrites
from .transport import Endpoint

PROBE_INTERVAL = 1
PROBES_TO_RETURN = 5  # a node has recovered once it has passed this many probes in a row


class _State(NamedTuple):
    """What a probe has found. Everything is false if the probe has failed."""

    has_answered: bool = False
    is_usable: bool = False  # calls may return to the node
    has_quorum: bool = False  # calls for strong keys may return too
    is_current: bool = False  # a watch may move to the node
    is_behind: bool = False  # a watch should leave the node


class Nodes:
    """What all the calls, locks and watches of one client share."""

    def __init__(
        self, urls: list[SplitResult], token: Token, driver: Driver, timeout: float, retry_for: float
    ) -> None:
        if not (0 < timeout < float("inf") and retry_for >= 0):
            raise ValueError("timeout must be finite and positive, and retry_for at least zero")
        self.driver, self.is_closed = driver, False
        self._endpoints = [Endpoint(url, token, driver) for url in urls]
        self.count = len(urls)
        self.token, self.timeout, self.retry_for = token, timeout, retry_for
        self.seen = SeenWrites()
        # They move separately, because a node that has lost its majority still serves local keys.
        self._local = self._strong = 0
        self._is_local_suspected = False
        self._prober_pid = 0

    def check_open(self) -> None:
        if self.is_closed:
            raise Error("closed", "the client is closed")

    def endpoint(self, node: int) -> Endpoint:
        self.check_open()
        return self._endpoints[node]

    def current(self, is_strong: bool = False) -> int:
        if self._prober_pid:
            self._start_probing()  # in case this process was forked
        return self._strong if is_strong else self._local

    def after(self, node: int) -> int:
        return (node + 1) % self.count

    def starting_at(self, node: int) -> list[int]:
        return [*range(node, self.count), *range(node)]

    def leave(self, node: int, is_strong: bool) -> None:
        """Sends new calls to the next node, unless another call has moved them already."""
        with GUARD:
            if self._strong == node:
                self._strong = self.after(node)
            if self._local == node and not is_strong:
                self._local = self.after(node)
        self._start_probing()

    def suspect(self, node: int, is_strong: bool) -> None:
        """A call has ended without showing whether its node works. Local calls only move if a probe
        fails too. Strong calls move at once, which is safe.
        """
        if is_strong:
            return self.leave(node, True)
        self._is_local_suspected = True
        self._start_probing()

    async def best_for_watch(self, node: int) -> int:
        """Returns the node to which a watch on `node` should move, which may be the same one."""
        if self.count > 1 and (await self.state(node)).is_behind:
            for other in self.starting_at(node)[1:]:
                if (await self.state(other)).is_current:
                    return other
        return node

    def may_pass(self, error: Error) -> bool:
        """Whether a watch, or a wait for a lock, should outlast this error."""
        awaits_token = error.code == "unauthenticated" and bool(self.token.file)
        return error._is_temporary or error.code == "unavailable" or awaits_token

    async def is_connected(self, nodes: Iterable[int]) -> bool:
        """Whether the first of `nodes` that answers is connected."""
        for node in nodes:
            try:
                return bool((await self.health(node, self.timeout))["replication"]["connected"])
            except Error as error:
                if not error._is_temporary:
                    raise
        return False

    async def health(self, node: int, timeout: float) -> Any:
        return (await self.endpoint(node).fetch("GET", "/health/readable", timeout))[0]

    def _start_probing(self) -> None:
        # An interpreter that is exiting starts no threads.
        with GUARD, suppress(RuntimeError):
            if self.count > 1 and self._prober_pid != os.getpid():
                self.driver.spawn(partial(_probe, weakref.ref(self), self.driver))
                self._prober_pid = os.getpid()

    async def _probe_once(self) -> None:
        if self._is_local_suspected:
            local, self._is_local_suspected = self._local, False
            try:
                has_failed = "unready" in await self.health(local, self.timeout)
            except Error as error:
                has_failed = error._is_temporary and not error._is_busy()
            if has_failed:
                self.leave(local, False)
        for node in range(self.count):
            if node < max(self._local, self._strong) and (state := await self._steady_state(node)):
                with GUARD:
                    self._local = min(self._local, node)
                    if state.has_quorum:
                        self._strong = min(self._strong, node)

    async def _steady_state(self, node: int) -> _State | None:
        for number in range(PROBES_TO_RETURN):
            await self.driver.sleep(PROBE_INTERVAL if number else 0)
            if not (state := await self.state(node)).is_usable:
                return None
        return state

    async def state(self, node: int) -> _State:
        try:
            health = await self.health(node, self.timeout / 3)
            said = health["replication"]
        except (Error, KeyError):
            return _State()
        is_ready = "unready" not in health
        # A site is meant to work offline.
        return _State(
            has_answered=True,
            is_usable=is_ready and "mode" not in health and (said["site"] or said["caught_up"]),
            has_quorum=said["strong"],
            is_current=is_ready and said["caught_up"],
            is_behind=not is_ready or not (said["site"] or said["connected"]),
        )


async def _probe(reference: weakref.ref[Nodes], driver: Driver) -> None:
    while (nodes := reference()) and not nodes.is_closed:
        await nodes._probe_once()
        del nodes  # so that this ends with its client
        await driver.sleep(PROBE_INTERVAL)
