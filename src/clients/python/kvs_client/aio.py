"""The interface for asyncio, which runs a `Client` in threads of its own.

Only requests use the pool of threads. A wait for a lock, a change or an update's turn never does, so
no number of waiting tasks can hold up the task that they are waiting for.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

from .client import Client
from .lock import Lock
from .mirror import Mirror
from .retry import CANCELLED
from .txn import Steps
from .update import Update
from .value import Entry, Expected, Object, Revision, Swap, Version
from .watch import Change, Watch

_T = TypeVar("_T")

CALLS_MAX = 64  # further calls wait for one of these to end
CHANGES_MAX = 16  # how far a watch reads ahead


class AsyncClient:
    """Has the arguments and the calls of `Client`, which describes them.

    Use `asyncio.timeout` or `asyncio.wait_for` for a deadline. A cancelled call is not retried, but
    a write that has been sent may still take effect.
    """

    def __init__(
        self,
        url: str | None = None,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        token_file: str | os.PathLike[str] | None = None,
        *,
        timeout: float = 7,
        retry_for: float = 20,
    ) -> None:
        self._client = Client(url, token, ca, token_file, timeout=timeout, retry_for=retry_for)
        self._pools: dict[int, ThreadPoolExecutor] = {}

    async def get(self, key: str, default: Any = None) -> Any:
        return await self._run(self._client.get, key, default)

    async def read(self, key: str) -> Entry | None:
        return await self._run(self._client.read, key)

    async def put(self, key: str, value: Any, ttl: float | None = None) -> Version | None:
        return await self._run(self._client.put, key, value, ttl)

    async def delete(self, key: str) -> None:
        await self._run(self._client.delete, key)

    async def delete_if(self, key: str, expected: Expected) -> Swap:
        return await self._run(self._client.delete_if, key, expected)

    async def cas(self, key: str, expected: Expected, value: Any, ttl: float | None = None) -> Swap:
        return await self._run(self._client.cas, key, expected, value, ttl)

    async def update(
        self,
        key: str,
        change: Callable[[Any], Awaitable[_T] | _T],
        default: Any = None,
        ttl: float | None = None,
    ) -> _T:
        """`change` runs in the calling task, and may be an `async` function."""
        with Update(self._client, key, default, ttl) as update:
            await asyncio.wait([asyncio.wrap_future(update.turn)], timeout=update.wait_max)
            while True:
                old = await self._run(update.read)
                with update.changing():
                    changed: Any = change(old)
                    value: _T = await changed if inspect.isawaitable(changed) else changed
                if await self._run(update.store, value):
                    return value

    async def increment(self, key: str, by: int = 1, ttl: float | None = None) -> int:
        return await self._run(self._client.increment, key, by, ttl)

    async def patch(self, key: str, patch: Object | Steps, ttl: float | None = None) -> Any:
        return await self._run(self._client.patch, key, patch, ttl)

    async def touch(self, key: str, ttl: float | None) -> bool:
        return await self._run(self._client.touch, key, ttl)

    async def history(self, key: str) -> Sequence[Revision]:
        return await self._run(self._client.history, key)

    async def list(
        self, prefix: str, *, versions: bool = False, limit: int | None = None, quorum: bool = False
    ) -> dict[str, Any]:
        call = partial(self._client.list, versions=versions, limit=limit, quorum=quorum)
        return await self._run(call, prefix)

    async def txn(
        self, compare: Steps = (), success: Steps = (), failure: Steps = ()
    ) -> dict[str, Any]:
        return await self._run(self._client.txn, compare, success, failure)

    def watch(self, prefix: str, *, changes_only: bool = False) -> AsyncWatch:
        """Use this with `async for`, or with `async with` to start the watch before you iterate."""
        return AsyncWatch(partial(self._client.watch, prefix, changes_only=changes_only))

    async def mirror(self, prefix: str) -> Mirror:
        """The mirror's `get` and `all` never block, but its `is_connected` does. To react to
        changes, use `watch`."""
        started = _in_thread(partial(self._client.mirror, prefix))
        try:
            return await asyncio.wrap_future(started)
        except asyncio.CancelledError:
            started.add_done_callback(_close)
            raise

    @asynccontextmanager
    async def lock(
        self, key: str, ttl: float = 15, *, timeout: float | None = None
    ) -> AsyncIterator[Lock]:
        """Use this with `async with`. Cancelling the task ends the wait, or releases the lock."""
        is_unwanted = threading.Event()
        taken: Future[Lock] = Future()

        def hold() -> None:
            with self._client.lock(key, ttl, timeout=timeout, cancel=is_unwanted) as lock:
                taken.set_result(lock)
                is_unwanted.wait()

        ended = asyncio.wrap_future(_in_thread(hold))
        try:
            either: list[asyncio.Future[Any]] = [asyncio.wrap_future(taken), ended]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if taken.done():
                yield taken.result()
        finally:
            is_unwanted.set()
            await asyncio.gather(ended, return_exceptions=True)
        ended.result()

    async def is_connected(self) -> bool:
        return await self._run(self._client.is_connected)

    async def _run(self, call: Callable[..., _T], *arguments: Any) -> _T:
        if (pid := os.getpid()) not in self._pools:  # a fork does not copy threads
            self._pools = {pid: ThreadPoolExecutor(CALLS_MAX, "kvs")}
        context, is_cancelled = Context(), threading.Event()
        context.run(CANCELLED.set, is_cancelled)
        result = self._pools[pid].submit(context.run, partial(call, *arguments))
        try:
            return await asyncio.wrap_future(result)
        finally:
            is_cancelled.set()


class AsyncWatch:
    """Like `Watch`. It ends when you close it or drop it. Cancelling a wait loses no change."""

    def __init__(self, start: Callable[[], Watch]) -> None:
        self._reader = _Reader(start)
        weakref.finalize(self, self._reader.stop)

    def close(self) -> None:
        self._reader.stop()

    async def __aenter__(self) -> AsyncWatch:
        await self._reader.started()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Change:
        return await self._reader.next()


class _Reader:
    """The thread of an `AsyncWatch`, which must not keep that alive."""

    def __init__(self, start: Callable[[], Watch]) -> None:
        self._start = start
        self._watch: Future[Watch] | None = None
        self._room = threading.Semaphore(CHANGES_MAX)
        self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True
        self._room.release()
        if self._watch:
            self._deliver(StopAsyncIteration())

    async def started(self) -> None:
        if not self._watch:
            self._loop = asyncio.get_running_loop()
            self._queue: asyncio.Queue[Change | Exception] = asyncio.Queue()
            self._watch = _in_thread(self._start)
            threading.Thread(target=self._read, args=[self._watch], daemon=True).start()
        if not self._watch.done():
            await asyncio.wrap_future(self._watch)
        self._watch.result()

    async def next(self) -> Change:
        if self._is_stopped:
            raise StopAsyncIteration
        await self.started()
        item = await self._queue.get()
        if isinstance(item, Exception):
            self._queue.put_nowait(item)  # for the next caller
            raise item
        self._room.release()
        return item

    def _read(self, started: Future[Watch]) -> None:
        try:
            with started.result() as watch:
                while not self._is_stopped:
                    if change := watch._poll():
                        self._room.acquire()
                        self._deliver(change)
        except Exception as error:
            self._deliver(error)

    def _deliver(self, item: Change | Exception) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._queue.put_nowait, item)


def _in_thread(call: Callable[[], _T]) -> Future[_T]:
    """Runs a call that may never end, and that therefore must not keep the process alive. The
    future cannot be cancelled, so its result outlasts a task that gives up waiting for it."""
    result: Future[_T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result


def _close(started: Future[Mirror]) -> None:
    if not started.exception():
        started.result().close()
