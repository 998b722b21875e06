"""The steps of an `update`.

Of all the swaps of one version, only one can win. So a client's updates of a key take turns, and
only compete with other clients.
"""

from __future__ import annotations

import copy
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

from .calls import Calls
from .driver import Event
from .error import Error, ignoring
from .fork import GUARD
from .value import Object, decode, duration, encode, exact_float, is_strong, version_of

_T = TypeVar("_T")

BACKOFF_MIN, BACKOFF_MAX = 0.005, 0.5
# The updates whose functions have called this code.
_OUTER: ContextVar[tuple[Update, ...]] = ContextVar("outer", default=())
# The updates in progress, oldest first, by process, client and key. Empty queues are removed.
_QUEUES: dict[tuple[int, int, str], list[Update]] = {}


class Update:
    def __init__(self, client: Calls, key: str, default: Any, ttl: float | None) -> None:
        nodes = client._nodes
        self._turn = Event()
        self._client, self._key, self._default, self._ttl = client, key, default, duration(ttl)
        # A forked process has none of its parent's updates.
        self._name = os.getpid(), id(client), key
        # The wait for the turn counts towards the time of the first request.
        self._deadline: float | None = time.monotonic() + nodes.retry_for
        self._is_changing = self._was_nested_in = False
        self._backoff = BACKOFF_MIN
        self._old: Object | None = None

    async def run(self, change: Callable[[Any], Awaitable[_T]]) -> _T:
        nodes = self._client._nodes
        try:
            self._join_queue()
            if not await nodes.driver.wait(self._turn, max(nodes.retry_for, nodes.timeout)):
                detail = f"earlier updates of {self._key} have taken too long"
                raise Error("update_timeout", f"{detail}, and nothing was written")
            while True:
                old = await self._read()
                with self._changing():
                    value = await change(old)
                if await self._store(value):
                    return value
        finally:
            self._leave_queue()

    def _join_queue(self) -> None:
        # A task that a function has started can outlive it.
        outer = [it for it in _OUTER.get() if it._is_changing]
        for it in outer:
            if it._name == self._name:
                # Each such write makes the outer update start again.
                if it._was_nested_in:
                    raise RuntimeError(f"an update of {self._key} keeps updating that key itself")
                it._was_nested_in = True
        if outer:  # waiting could deadlock
            return self._turn.set()
        with GUARD:
            queue = _QUEUES.setdefault(self._name, [])
            queue.append(self)
            queue[0]._turn.set()

    def _leave_queue(self) -> None:
        with GUARD:
            queue = _QUEUES.get(self._name, [])
            if self in queue:
                queue.remove(self)
                if not queue:
                    del _QUEUES[self._name]
                else:
                    queue[0]._turn.set()

    async def _read(self) -> Any:
        """Returns the argument for the caller's function."""
        retry_for, self._deadline = self._deadline and self._deadline - time.monotonic(), None
        self._old = await self._client._read(self._key, exact_float, retry_for)
        return decode(self._old) if self._old else copy.deepcopy(self._default)

    @contextmanager
    def _changing(self) -> Iterator[None]:
        self._is_changing, token = True, _OUTER.set((*_OUTER.get(), self))
        try:
            yield
        finally:
            self._is_changing = False
            _OUTER.reset(token)

    async def _store(self, value: Any) -> bool:
        """Returns false if another write came first, once it is time to try again."""
        old = self._old
        if value is None:
            raise TypeError("the function must return the new value; to store null, use put or cas")
        fields = encode(value, old).fields("keep" if old else self._ttl)
        with ignoring("precondition_failed"):
            expected = version_of(old) if old else None
            await self._client._swap(self._key, expected, fields, "?queue=true")
            return True
        # For a local key, the node has held back its answer until it was this client's turn.
        if is_strong(self._key):
            self._backoff = min(2 * self._backoff, BACKOFF_MAX)
            await self._client._nodes.driver.sleep(random.uniform(0, self._backoff))
        return False
