"""All that differs between the blocking client and the client for asyncio.

The rules of retries, failover, locks and watches are written once, as coroutines that await nothing
but a `Driver`. The blocking driver's methods block instead of suspending, so its coroutines need no
event loop.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Protocol, TypeVar
from urllib.parse import SplitResult

from .lanes import Lane

_T = TypeVar("_T")


class Failure(Exception):
    """A connection has failed, or has been silent for too long."""


class NotSent(Failure):
    """No connection could be made, so the request has had no effect."""


class Event(threading.Event):
    """An event that tasks can wait for too. Any thread may set it."""

    def __init__(self) -> None:
        super().__init__()
        self.listeners: set[Callable[[], None]] = set()

    def set(self) -> None:
        super().set()
        for listener in self.listeners.copy():
            listener()


class Response(Protocol):
    """Reading can raise a `Failure`."""

    status: int
    headers: Mapping[str, str]

    async def read_some(self) -> bytes:
        """Returns what has arrived, and nothing only at the end."""

    def close(self) -> None:
        """Closes the connection, unless the response was read to its end."""


class Driver(Protocol):
    async def send(
        self,
        node: SplitResult,
        method: str,
        path: str,
        headers: dict[str, str],
        body: bytes | None,
        timeout: float,
    ) -> Response:
        """Sends a request once, and never waits for another request. Raises a `Failure`."""

    def lane(self, is_strong: bool, in_doubt: bool) -> Lane | None:
        """Returns the queue for an attempt, if there is one.

        Strong calls hang without a majority, and writes in doubt stay with a node that may be
        frozen. Neither may hold up the calls that could succeed. And the retry of a write in doubt
        must not queue behind new writes, which would make the node forget the first attempt.
        """

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, event: Event, seconds: float | None = None) -> bool:
        """Returns whether the event is set."""

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Runs `work` in the background, where its caller can neither stall nor cancel it. It does
        not keep the process alive."""

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Blocks this thread until `work` has ended."""
