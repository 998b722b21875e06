"""Polls a member's `/log`, and acknowledges entries in batches. The node decides their order."""

from __future__ import annotations

import inspect
import json
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from .error import LOG, Error
from .nodes import PROBE_INTERVAL, Nodes
from .retry import PAUSE, UPLOAD_BYTES_PER_SECOND
from .value import Object, Version, decode, version_of

PAGE_MAX = 1000  # entries in one poll, and in one acknowledgement
POLL_WAIT = 3  # short, so that a consumer notices a member that is frozen or cut off
REPEAT_PAUSE = 1  # before a poll that would return unacknowledged entries again


@dataclass(frozen=True)
class Gap:
    """Consecutive entries of one writer that have not arrived. The id of the first one begins with
    `first`. `count` is None if the end of their run is unknown, and there may then be none.
    """

    first: str
    count: int | None


@dataclass
class LogEntry:
    """`id` is the entry's key, which is the same if the entry is delivered again. `late` says that
    a later entry of the same writer has already been acknowledged. `missing` has the gaps before
    this entry.
    """

    id: str
    value: Any
    version: Version
    late: bool
    missing: Sequence[Gap]
    _note: Callable[[str], None] = field(repr=False, compare=False)

    def ack(self) -> None:
        """Marks the entry as done, without a request. The consumer deletes such entries before its
        next poll, and when it ends.
        """
        self._note(self.id)


OnGap = Callable[[Gap], object]


class Consumer:
    """Iterates over a log, in one thread at a time. Any thread may call an entry's `ack`.

    Leaving a `for` loop sends the remaining acknowledgements, and logs a warning if that fails. In
    a `with` block, the end of the block sends them instead, and raises the error.
    """

    def __init__(self, nodes: Nodes, reader: LogReader) -> None:
        self._run, self._reader, self._is_entered = nodes.driver.run, reader, False

    def __iter__(self) -> Iterator[LogEntry]:
        return self if self._is_entered else self._until_left()

    def __next__(self) -> LogEntry:
        if entry := self._run(self._reader.next()):
            return entry
        raise StopIteration

    def close(self) -> None:
        """Sends the remaining acknowledgements, and ends the iteration. Another thread or a signal
        handler may call this. An iteration that is waiting then ends within 3 seconds.
        """
        self._run(self._reader.close())

    def __enter__(self) -> Consumer:
        self._is_entered = True
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _until_left(self) -> Iterator[LogEntry]:
        try:
            while entry := self._run(self._reader.next()):
                yield entry
        finally:
            self._run(self._reader.leave())


class AsyncConsumer:
    """Like `Consumer`. Prefer `async with`: after a bare `async for` loop, the remaining
    acknowledgements are only sent in the background, or when the client is closed.
    """

    def __init__(self, reader: LogReader) -> None:
        self._reader, self._is_entered = reader, False

    def __aiter__(self) -> AsyncIterator[LogEntry]:
        return self if self._is_entered else self._until_left()

    async def __anext__(self) -> LogEntry:
        if entry := await self._reader.next():
            return entry
        raise StopAsyncIteration

    async def close(self) -> None:
        """Like `Consumer.close`. Another task may call this."""
        await self._reader.close()

    async def __aenter__(self) -> AsyncConsumer:
        self._is_entered = True
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _until_left(self) -> AsyncIterator[LogEntry]:
        try:
            while entry := await self._reader.next():
                yield entry
        finally:
            await self._reader.leave()


class LogReader:
    """What both consumers do. Like a watch, it moves between nodes without the client's calls."""

    def __init__(
        self, nodes: Nodes, prefix: str, gap_wait: float | None, on_gap: OnGap | None, follow: bool
    ) -> None:
        if gap_wait is not None and not gap_wait >= 0:
            raise ValueError("gap_wait must be at least zero")
        self._nodes, self._on_gap, self._follow = nodes, on_gap or _warn, follow
        self._path = f"/log/{quote(prefix)}?limit={PAGE_MAX}"
        if follow:
            self._path += f"&wait={POLL_WAIT}s"
        if gap_wait is not None:
            self._path += f"&gap_wait={round(gap_wait * 1000)}ms"
        self._node = nodes.current()
        self._next_poll = self._next_probe = time.monotonic()
        self._after = ""
        self._seen = ""  # the token of the last acknowledgement
        self._page: deque[Object] = deque()
        self._open: set[str] = set()  # ids of this page that the caller has not acknowledged
        self._noted: set[str] = set()  # acknowledged ids that no node has confirmed yet
        self._has_started = self._is_closed = False

    async def next(self) -> LogEntry | None:
        """Returns None at the end."""
        while not (self._page or self._is_closed):
            await self._poll()
        if self._is_closed:
            await self._flush()
            return None
        fields = self._page[0]
        missing = [Gap(gap["first"], gap["count"]) for gap in fields.get("missing", ())]
        for gap in missing:
            if inspect.isawaitable(told := self._on_gap(gap)):
                await told
        # Only now, so that a caller that goes on after an interruption gets this entry first.
        found = self._page.popleft()["value"]
        late = fields.get("late", False)
        return LogEntry(found["key"], decode(found), version_of(found), late, missing, self._note)

    async def close(self) -> None:
        self._is_closed = True
        await self._flush()

    async def leave(self) -> None:
        """Sends the acknowledgements where no caller could catch an error."""
        try:
            await self._flush()
        except Error as error:
            if self._noted:
                LOG.warning("kvs may deliver acknowledged entries again: %s", error)

    def _note(self, key: str) -> None:
        self._open.discard(key)
        self._noted.add(key)

    async def _poll(self) -> None:
        nodes = self._nodes
        await self._flush(is_polling=True)
        if self._open:
            self._open.clear()
            self._next_poll = time.monotonic() + REPEAT_PAUSE
        # A caller that keeps cancelling its waits must still get to the end of the pause.
        if (pause := self._next_poll - time.monotonic()) > 0:
            await nodes.driver.sleep(pause)
            await self._flush(is_polling=True)
        if time.monotonic() >= self._next_probe:
            self._node = await nodes.best_for_watch(self._node)
            self._next_probe = time.monotonic() + 2 * PROBE_INTERVAL
        after = f"&after={quote(self._after, safe='')}" if self._after else ""
        page = await self._request("GET", self._path + after, None, is_polling=True)
        if page:
            self._has_started, self._after = True, page["next"]
            self._page.extend(page["entries"])
            self._open = {it["value"]["key"] for it in self._page}
            if not (self._page or self._follow):
                # Entries that are held back behind a gap will come.
                self._is_closed |= not page.get("held")
                self._next_poll = time.monotonic() + REPEAT_PAUSE

    async def _flush(self, is_polling: bool = False) -> None:
        while keys := sorted(self._noted)[:PAGE_MAX]:
            body = json.dumps({"keys": keys}).encode()
            if not await self._request("POST", "/ack", body, is_polling):
                return
            self._noted.difference_update(keys)

    async def _request(
        self, method: str, path: str, body: bytes | None, is_polling: bool
    ) -> Object | None:
        """Both requests are safe to repeat on any member. While the consumer is polling, this may
        outlast an outage, and returns None once the consumer is closed.
        """
        nodes = self._nodes
        is_patient = is_polling and self._follow and self._has_started
        deadline = time.monotonic() + nodes.retry_for
        timeout = nodes.timeout + (len(body) / UPLOAD_BYTES_PER_SECOND if body else POLL_WAIT)
        while not (is_polling and self._is_closed):
            headers = {"Content-Type": "application/json"} if body else {"Kvs-Seen": self._seen}
            try:
                endpoint = nodes.endpoint(self._node)
                answer, seen = await endpoint.fetch(method, path, timeout, headers, body)
            except Error as error:
                if error.code == "not_seen_yet" and self._seen:
                    # Repeating a page is better than waiting for a member that may be gone.
                    self._seen = ""
                    continue
                is_retried = error._is_temporary and time.monotonic() < deadline
                if not (nodes.may_pass(error) if is_patient else is_retried):
                    raise
                await self._recover(error)
            else:
                if body and seen:
                    self._seen = seen
                return dict(answer)
        return None

    async def _recover(self, error: Error) -> None:
        nodes = self._nodes
        if not error._is_busy():
            self._node = nodes.after(self._node)
        if not error._is_temporary:
            LOG.warning("a kvs consumer is interrupted: %s", error)
            await nodes.driver.sleep(20 * PAUSE)
        await nodes.driver.sleep(5 * PAUSE)


def _warn(gap: Gap) -> None:
    count = "an unknown number" if gap.count is None else gap.count
    LOG.warning("entries of a kvs log are missing: %s, starting at %s", count, gap.first)
