"""Follows a node's `/watch`, reconnects, and moves to another node if that is better."""

from __future__ import annotations

import json
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, Optional, cast
from urllib.parse import quote

from .driver import Event
from .error import LOG, Error
from .nodes import PROBE_INTERVAL, Nodes
from .retry import PAUSE
from .transport import Events
from .value import Version, decode, version_of

SILENCE_MAX = 7  # a node that misses two heartbeats counts as dead
TYPES = ("put", "delete", "expire", "reset", "ready")

_Event = tuple[str, Optional[str], Any]  # its name, id and data


@dataclass(frozen=True)
class Change:
    """Only a "put" has a value and a version.

    "ready" says that the puts so far were all the current values. "reset" says to forget all
    values, for example because the watch has failed over to another node. The current values and
    another "ready" follow.

    A watch with `changes_only` yields no "ready", and its "reset" says that it may have missed
    changes. It also omits values that exceed 64 KiB or are no longer stored. `value` is then None,
    and `omitted` is true.
    """

    type: Literal["put", "delete", "expire", "reset", "ready"]
    key: str = ""
    value: Any = None
    version: Version | None = None
    omitted: bool = False


class Watch:
    """Iterates over changes, and waits while no node answers. A permanent error, such as an expired
    token, is raised. If the token comes from a file, the watch waits for a new token instead.
    """

    def __init__(self, nodes: Nodes, prefix: str, changes_only: bool) -> None:
        self._reader, self._driver = Reader(nodes, prefix, changes_only), nodes.driver
        self._pid = os.getpid()
        self._reading = threading.Lock()
        weakref.finalize(self, self._reader.stream.disconnect).atexit = False
        self._driver.run(self._reader.start())

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Change:
        if self._pid != os.getpid():
            raise RuntimeError("processes cannot share a kvs watch; create it after the fork")
        with self._reading:
            change = self._driver.run(self._reader.next())
        if not change or self._reader.stream.is_closed:
            self.close()
            raise StopIteration
        return change

    def close(self) -> None:
        """Closes the watch. Another thread or a signal handler may call this. An iteration that is
        waiting then ends with the node's next heartbeat, which takes up to 3 seconds.
        """
        self._reader.stream.is_closed = True
        if not self._reading.locked():
            self._reader.stream.disconnect()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Reader:
    """Turns a stream into what a watch yields.

    A node hangs up on a reader that stalls, and cannot resume in the middle of the current values.
    So this reads all of them before it returns the first.
    """

    def __init__(self, nodes: Nodes, prefix: str, changes_only: bool) -> None:
        self.stream = Stream(nodes, prefix, is_mirror=not changes_only)
        self._changes_only, self._awaits_ready = changes_only, not changes_only
        self._is_first = True
        self._changes: deque[Change] = deque()

    async def start(self) -> None:
        next(await self.stream.receive(), None)  # the first event only has a position
        self.stream.has_started = True

    async def next(self) -> Change | None:
        """Returns None once the stream is closed."""
        while self._awaits_ready or not self._changes:
            if not (change := await self.stream.next()):
                break
            self._add(change)
        self._is_first = False
        return None if self.stream.is_closed else self._changes.popleft()

    def _add(self, change: Change) -> None:
        if change.type == "reset" and not self._changes_only:
            self._awaits_ready = True
            # A node begins with a reset, when the caller has nothing to forget.
            self._changes = deque([] if self._is_first else [change])
        elif change.type != "ready":
            self._changes.append(change)
        elif self._awaits_ready:  # a node also sends it after every commit
            self._awaits_ready = False
            self._changes.append(change)


class Stream:
    def __init__(self, nodes: Nodes, prefix: str, is_mirror: bool, position: str = "") -> None:
        self._nodes, self._is_mirror = nodes, is_mirror
        self._path = f"/watch/{quote(prefix)}?mirror={json.dumps(is_mirror)}"
        self.node = nodes.current()
        self.position = position  # the id of the last event
        self.is_live = False  # whether the current connection has been ready
        self.is_closed = False
        # Until the call that has created the stream returns, it gives up like any other call.
        self.has_started = bool(position)
        self._deadline = time.monotonic() + nodes.retry_for
        self._connection: _Connection | None = None

    async def next(self) -> Change | None:
        """Returns None once the stream is closed."""
        while not self.is_closed:
            for name, data in await self.receive():
                if name in TYPES:
                    return _change(name, data)
        return None

    async def receive(self) -> Iterator[tuple[str, Any]]:
        """Waits for events, such as a heartbeat, and returns their names and data. Those that the
        caller does not take come again. There are none if the stream is closed.
        """
        while not self.is_closed:
            try:
                return self._take(await self._receive_once())
            except Error as error:
                await self._recover(error)
            except BaseException:
                self.disconnect()
                raise
        return iter(())

    def _take(self, arrived: deque[_Event]) -> Iterator[tuple[str, Any]]:
        while arrived and not self.is_closed:
            name, position, data = arrived.popleft()
            self.position = position or self.position
            if name == "ready" or not self._is_mirror:
                self.is_live = True
            yield name, data

    def disconnect(self) -> None:
        connection, self._connection, self.is_live = self._connection, None, False
        if connection:
            connection.has_ended.set()
            connection.events.close()

    async def _receive_once(self) -> deque[_Event]:
        nodes = self._nodes
        nodes.check_open()
        if self._connection and self._connection.best != self.node:
            self.node = self._connection.best
            self.disconnect()
        if not (connection := self._connection):
            self.node = await nodes.best_for_watch(self.node)
            timeout = max(nodes.timeout, SILENCE_MAX)
            events = await nodes.endpoint(self.node).stream(self._path, timeout, self.position)
            connection = self._connection = _Connection(events, self.node, Event(), deque())
            if nodes.count > 1:
                nodes.driver.spawn(partial(_look_around, nodes, self.node, connection))
        if not connection.arrived:
            connection.arrived.extend(_parsed(await connection.events.next()))
        return connection.arrived

    async def _recover(self, error: Error) -> None:
        """Chooses the node for the next connection, or gives up."""
        nodes, has_worked = self._nodes, self.is_live
        self.disconnect()
        is_retried = error._is_temporary and time.monotonic() < self._deadline
        if not (nodes.may_pass(error) if self.has_started else is_retried):
            raise error
        if not error._is_temporary:
            LOG.warning("a kvs watch is interrupted: %s", error)
            await nodes.driver.sleep(20 * PAUSE)
        await nodes.driver.sleep(5 * PAUSE)
        # Only the same node can resume the stream. The client's calls stay where they are.
        if not (has_worked and (await nodes.state(self.node)).has_answered):
            self.node = nodes.after(self.node)


@dataclass
class _Connection:
    events: Events
    best: int  # the node to which the stream should move
    has_ended: Event
    arrived: deque[_Event]


def _parsed(events: list[dict[str, str]]) -> Iterable[_Event]:
    names = [event.get("event", "") for event in events]
    texts = [event["data"] if name in TYPES else "null" for name, event in zip(names, events)]
    # One call for all events takes half the time.
    data = json.loads(f"[{','.join(texts)}]")
    return zip(names, [event.get("id") for event in events], data)


async def _look_around(nodes: Nodes, node: int, connection: _Connection) -> None:
    while not (await nodes.driver.wait(connection.has_ended, 2 * PROBE_INTERVAL) or nodes.is_closed):
        connection.best = await nodes.best_for_watch(node)


def _change(name: str, data: dict[str, Any]) -> Change:
    if name == "put":
        return Change("put", data["key"], decode(data), version_of(data), "omitted" in data)
    return Change(cast(Any, name), data.get("key", ""))
