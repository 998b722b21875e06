"""Cancels a task's block, and tells that cancellation from one that comes from outside."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

MESSAGE = "a kvs lock was lost"


class Interrupt:
    """Create this in the task as the block begins, and call `end` as the block ends."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task, "a lock needs a task"
        self._task, self._has_fired = task, False
        if sys.version_info >= (3, 11):
            self._earlier = task.cancelling()

    def fire(self) -> None:
        if sys.version_info < (3, 11) and not isinstance(self._task.cancel, _CountedCancel):
            self._task.cancel = _CountedCancel(self._task)
        self._has_fired = True
        self._task.cancel(MESSAGE)

    def end(self, error: BaseException | None) -> bool:
        """Returns whether `error`, which has ended the block, is this cancellation and no other."""
        if not self._has_fired:
            return False
        if sys.version_info >= (3, 11):
            is_alone = self._task.uncancel() <= self._earlier
        else:
            is_alone = self._task.cancel.uncancel() == 0 and _has_begun_here(error)
        return is_alone and isinstance(error, asyncio.CancelledError)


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
