"""Cancels a block that has lost its lock, and tells that from a cancellation from outside."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import Any

from .error import LOG
from .lock import Lock

MESSAGE = "a kvs lock was lost"


class Interrupt:
    """Create this in the task as the block begins, and call `end` as the block ends."""

    def __init__(self, lock: Lock) -> None:
        task = asyncio.current_task()
        assert task, "a lock needs a task"
        self._lock, self._task, self._cancellations = lock, task, 0
        if sys.version_info >= (3, 11):
            self._earlier = task.cancelling()
        self._timer: asyncio.Handle | None = task.get_loop().call_soon(self._check)
        lock._is_lost.listeners.add(self._wake)

    def end(self, error: BaseException | None) -> bool:
        """Returns whether `error`, which has ended the block, is this cancellation and no other."""
        self._lock._is_lost.listeners.remove(self._wake)
        if self._timer:
            self._timer.cancel()
        self._timer, is_alone = None, False
        for _ in range(self._cancellations):
            if sys.version_info >= (3, 11):
                is_alone = self._task.uncancel() <= self._earlier
            else:
                is_alone = self._task.cancel.uncancel() == 0 and _has_begun_here(error)
        return is_alone and isinstance(error, asyncio.CancelledError)

    def _wake(self) -> None:
        def check_early() -> None:
            if not self._cancellations:
                self._check()

        with suppress(RuntimeError):  # the loop is closed
            self._task.get_loop().call_soon_threadsafe(check_early)

    def _check(self) -> None:
        lock, task = self._lock, self._task
        if not self._timer or task.done():
            return
        self._timer.cancel()
        pause = lock._time_left()
        if not lock.held:
            LOG.warning("cancelling the task that has lost the lock %s", lock._key)
            if sys.version_info < (3, 11) and not isinstance(task.cancel, _CountedCancel):
                task.cancel = _CountedCancel(task)
            self._cancellations += 1
            task.cancel(MESSAGE)
            # A cancellation can be swallowed, even by `asyncio.wait_for` before Python 3.12.
            pause = lock._ttl / 6
        self._timer = task.get_loop().call_later(pause, self._check)


class _CountedCancel:
    """Before Python 3.11, a task does not count its cancellations. This replaces its `cancel` to
    count them from the loss of a lock on. It cannot start earlier, because libraries then implement
    timeouts with cancellations that they never take back."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task, self._count = task, 0

    def __call__(self, msg: Any = None) -> bool:
        self._count += 1
        return type(self._task).cancel(self._task, msg)

    def uncancel(self) -> int:
        self._count -= 1
        if not self._count:
            del self._task.cancel
        return self._count


def _has_begun_here(error: BaseException | None) -> bool:
    """Whether the oldest cancellation that has led to `error` was for a lost lock."""
    message = None
    while error:
        if isinstance(error, asyncio.CancelledError):
            message = error.args
        error = error.__context__
    return message == (MESSAGE,)
