"""The client for asyncio."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar
from weakref import WeakSet

from .calls import Calls
from .consumer import AsyncConsumer, LogReader, OnGap
from .interrupt import Interrupt
from .lock import Lock
from .mirror import Mirror
from .nodes import Nodes
from .options import File, Token, parse_urls, tls_context
from .reports import Report, ReportReader
from .resolve import resolve_all, resolve_one
from .update import Update
from .watch import Change, Reader

_T = TypeVar("_T")

CHANGES_MAX = 16  # how far a watch reads ahead, once it is ready


def _awaitable(function: Callable[..., Awaitable[_T] | _T]) -> Callable[..., Awaitable[_T]]:
    async def apply(*arguments: Any) -> _T:
        result: Any = function(*arguments)
        value: _T = await result if inspect.isawaitable(result) else result
        return value

    return apply


class AsyncClient(Calls):
    """Has the arguments, the calls and the errors of `Client`, which describes them. It needs
    aiohttp, so install the package with the extra `asyncio`.

    Use `asyncio.timeout` or `asyncio.wait_for` for a deadline. A cancelled call is not retried, but
    a write that has been sent may still take effect.
    """

    def __init__(
        self,
        url: str | None = None,
        token: str | None = None,
        ca: File | None = None,
        token_file: File | None = None,
        *,
        timeout: float = 7,
        retry_for: float = 20,
    ) -> None:
        try:
            from .driver_asyncio import AsyncioDriver
        except ModuleNotFoundError as missing:
            advice = "AsyncClient needs aiohttp; install kvs-client with the extra [asyncio]"
            raise ModuleNotFoundError(advice, name=missing.name) from missing
        urls = parse_urls(url)
        self._driver = AsyncioDriver(tls_context(urls, ca))
        super().__init__(Nodes(urls, Token(token, token_file), self._driver, timeout, retry_for))
        self._log_readers: WeakSet[LogReader] = WeakSet()

    async def update(
        self,
        key: str,
        change: Callable[[Any], Awaitable[_T] | _T],
        default: Any = None,
        ttl: float | None = None,
    ) -> _T:
        """Like `Client.update`. `change` runs in the calling task, and may be an `async` function."""
        return await Update(self, key, default, ttl).run(_awaitable(change))

    def watch(self, prefix: str, *, changes_only: bool = False) -> AsyncWatch:
        """Like `Client.watch`. Use this with `async for`, or with `async with` to start the watch
        before you iterate."""
        return AsyncWatch(Reader(self._nodes, prefix, changes_only))

    def consume(
        self,
        prefix: str,
        *,
        gap_wait: float | None = None,
        on_gap: OnGap | None = None,
        follow: bool = True,
    ) -> AsyncConsumer:
        """Like `Client.consume`. Use this with `async with` and `async for`. `on_gap` may be an
        `async` function."""
        reader = LogReader(self._nodes, prefix, gap_wait, on_gap, follow)
        self._log_readers.add(reader)
        return AsyncConsumer(reader)

    async def reports(self, prefix: str, *, follow: bool = False) -> AsyncIterator[Report]:
        """Like `Client.reports`, for `async for`."""
        reader = ReportReader(self._nodes, prefix, follow)
        while report := await reader.next():
            yield report

    async def resolve(
        self, prefix: str, decide: Callable[[Any, Any, Any], Any], *, follow: bool = False
    ) -> int:
        """Like `Client.resolve`. `decide` may be an `async` function."""
        return await resolve_all(self, prefix, _awaitable(decide), follow)

    async def resolve_report(self, report: Report, decide: Callable[[Any, Any, Any], Any]) -> bool:
        """Like `Client.resolve_report`. `decide` may be an `async` function."""
        return await resolve_one(self, report, _awaitable(decide))

    async def mirror(self, prefix: str) -> Mirror:
        """Like `Client.mirror`. The mirror's `get` and `all` never block, but its `is_connected`
        does. To react to changes, use `watch`."""
        return await Mirror(self._nodes, prefix, None)._load()

    @asynccontextmanager
    async def lock(
        self, key: str, ttl: float = 15, *, timeout: float | None = None
    ) -> AsyncIterator[Lock]:
        """Like `Client.lock`, for `async with`. Cancelling the task ends the wait, or releases the
        lock.

        If the lock is lost, the block is cancelled at its current `await`, and `async with` raises
        `lock_lost`. If the task is also cancelled from outside, that cancellation wins. A block that
        stalls the event loop keeps its lock.
        """
        lock = Lock(self._nodes, key, ttl)
        try:
            await lock._acquire(timeout)
            interrupt = Interrupt(lock)
            try:
                yield lock
            except BaseException as error:
                if not interrupt.end(error):
                    raise
            else:
                interrupt.end(None)
            was_held = lock.held
        finally:
            await lock._give_up()
        lock._check(was_held)

    async def close(self) -> None:
        """Like `Client.close`. The end of an `async with` block closes the client too."""
        try:
            # A consumer does not learn at once that its `async for` loop was left.
            for reader in [*self._log_readers]:
                await reader.leave()
        finally:
            self._nodes.is_closed = True
            await self._driver.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncWatch:
    """Like `Watch`. It ends when you close it or drop it. Cancelling a wait loses no change."""

    def __init__(self, reader: Reader) -> None:
        self._feed = _Feed(reader)

    def __del__(self) -> None:
        self.close()

    def close(self) -> None:
        self._feed.stop()

    async def __aenter__(self) -> AsyncWatch:
        await self._feed.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Change:
        return await self._feed.next()


class _Feed:
    """The task of an `AsyncWatch`, which must not keep that alive. Without a task, a caller that
    cancelled its waits would keep interrupting the attempts to connect."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        if not self._task:
            self._has_begun, self._room = asyncio.Event(), asyncio.Semaphore(CHANGES_MAX)
            self._queue: asyncio.Queue[Change | BaseException] = asyncio.Queue()
            self._task = asyncio.create_task(self._read())
            self._task.add_done_callback(self._end)
        await self._has_begun.wait()
        if not (self._reader.stream.has_started or self._task.cancelled()):
            self._task.result()

    def stop(self) -> None:
        """The garbage collector may call this in any thread."""
        self._reader.stream.is_closed = True
        if self._task:
            with suppress(RuntimeError):  # the loop is closed
                self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    async def next(self) -> Change:
        if self._reader.stream.is_closed:
            raise StopAsyncIteration
        await self.start()
        item = await self._queue.get()
        if isinstance(item, BaseException):
            self._queue.put_nowait(item)  # for the next caller
            raise item
        self._room.release()
        return item

    async def _read(self) -> None:
        await self._reader.start()
        self._has_begun.set()
        while change := await self._reader.next():
            await self._room.acquire()
            self._queue.put_nowait(change)

    def _end(self, task: asyncio.Task[None]) -> None:
        stream = self._reader.stream
        stream.disconnect()
        self._has_begun.set()
        if stream.is_closed:
            error: BaseException | None = StopAsyncIteration()
        else:
            error = None if task.cancelled() else task.exception()
        self._queue.put_nowait(error or RuntimeError("the event loop of this kvs watch has ended"))
