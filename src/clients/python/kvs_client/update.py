"""The steps of an `update`.

Of all the swaps of one version, only one can win. So a client's updates of a key take turns, and
only compete with other clients.
"""

from __future__ import annotations

import copy
import os
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from .error import Error, ignoring
from .fork import GUARD
from .value import Object, decode, duration, encode, exact_float, is_strong, version_of

if TYPE_CHECKING:
    from .client import Client

BACKOFF_MIN, BACKOFF_MAX = 0.005, 0.5
# The updates whose functions have called this code.
_OUTER: ContextVar[tuple[Update, ...]] = ContextVar("outer", default=())


class Update:
    """Is in its key's queue during a `with` block. Wait for `turn`, but for at most `wait_max`
    seconds. Then repeat until `store` succeeds: `read`, run the caller's function within `changing`,
    and `store` its result."""

    def __init__(self, client: Client, key: str, default: Any, ttl: float | None) -> None:
        nodes = client._nodes
        self.turn: Future[None] = Future()
        self.wait_max = min(max(nodes.retry_for, nodes.timeout), threading.TIMEOUT_MAX / 2)
        self._client, self._key, self._default, self._ttl = client, key, default, duration(ttl)
        self._name = os.getpid(), key  # a forked process has none of its parent's updates
        # The wait for the turn counts towards the time of the first request.
        self._deadline: float | None = time.monotonic() + nodes.retry_for
        self._is_changing = self._was_nested_in = False
        self._backoff = BACKOFF_MIN
        self._old: Object | None = None

    def __enter__(self) -> Update:
        # A task that a function has started can outlive it.
        outer = [it for it in _OUTER.get() if it._is_changing]
        for it in outer:
            if (it._client, it._name) == (self._client, self._name):
                # Each such write makes the outer update start again.
                if it._was_nested_in:
                    raise RuntimeError(f"an update of {self._key} keeps updating that key itself")
                it._was_nested_in = True
        if outer:  # waiting could deadlock
            self.turn.set_result(None)
            return self
        with GUARD:
            queue = self._client._updates.setdefault(self._name, [])
            queue.append(self)
            if len(queue) == 1:
                self.turn.set_result(None)
        return self

    def __exit__(self, *_: object) -> None:
        with GUARD:
            queue = self._client._updates.get(self._name, [])
            if self in queue:
                queue.remove(self)
                if not queue:
                    del self._client._updates[self._name]
                elif not queue[0].turn.done():
                    queue[0].turn.set_result(None)

    def read(self) -> Any:
        """Returns the argument for the caller's function."""
        if not self.turn.done():
            detail = f"earlier updates of {self._key} have taken too long, and nothing was written"
            raise Error("update_timeout", detail)
        retry_for, self._deadline = self._deadline and self._deadline - time.monotonic(), None
        self._old = self._client._read(self._key, exact_float, retry_for)
        return decode(self._old) if self._old else copy.deepcopy(self._default)

    @contextmanager
    def changing(self) -> Iterator[None]:
        self._is_changing, token = True, _OUTER.set((*_OUTER.get(), self))
        try:
            yield
        finally:
            self._is_changing = False
            _OUTER.reset(token)

    def store(self, value: Any) -> bool:
        """Returns false if another write came first, once it is time to try again."""
        old = self._old
        if value is None:
            raise TypeError("the function must return the new value; to store null, use put or cas")
        fields = encode(value, old).fields("keep" if old else self._ttl)
        with ignoring("precondition_failed"):
            self._client._swap(self._key, version_of(old) if old else None, fields, "?queue=true")
            return True
        # For a local key, the node has held back its answer until it was this client's turn.
        if is_strong(self._key):
            self._backoff = min(2 * self._backoff, BACKOFF_MAX)
            time.sleep(random.uniform(0, self._backoff))
        return False
