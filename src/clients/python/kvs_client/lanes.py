"""Limits the requests in flight, so that thousands of calls at once do not use up the process's
file descriptors."""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict

from .error import Error

IN_FLIGHT_MAX = 64


class Lane:
    """A queue of attempts in one event loop, which get its slots in the order of their arrival. The
    semaphore of Python 3.9 lets a task that keeps making calls pass the others."""

    def __init__(self) -> None:
        self._free = IN_FLIGHT_MAX
        self._queue: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._answered = -math.inf  # when an attempt last got a final answer
        self._failure: tuple[float, str] | None = None  # when and why a node has failed since then

    async def enter(self, began: float, retry_for: float, timeout: float) -> float:
        """Waits for a slot. The wait does not count while the attempts ahead get answers, so this
        returns a later time at which the call `began`.

        Fails if those attempts have only failed until the call's time was up. Otherwise a long
        queue would wait for a frozen node once for every IN_FLIGHT_MAX calls.
        """
        queued = time.monotonic()
        await self._take_slot()
        now, began = time.monotonic(), began + max(self._answered - queued, 0)
        is_over = now - began >= retry_for and now - max(began, self._answered) >= timeout
        if is_over and self._failure and self._failure[0] > queued:
            self.leave()
            detail = f"the calls ahead of this one have failed ({self._failure[1]})"
            raise Error("unavailable", detail)
        return began

    def report(self, error: Error | None) -> None:
        """Tells the attempts in the queue how one has ended."""
        if not (error and error._is_temporary):
            self._answered, self._failure = time.monotonic(), None
        elif not (error._is_busy() or error.code == "not_seen_yet"):
            self._failure = time.monotonic(), str(error)

    def leave(self) -> None:
        while self._queue:
            turn, _ = self._queue.popitem(last=False)
            if not (turn.cancelled() or turn.get_loop().is_closed()):
                return turn.set_result(None)
        self._free += 1

    async def _take_slot(self) -> None:
        if self._free:
            self._free -= 1
            return
        turn = asyncio.get_running_loop().create_future()
        self._queue[turn] = None
        try:
            await turn
        except BaseException:
            self._queue.pop(turn, None)
            if turn.done() and not turn.cancelled():
                self.leave()
            raise
