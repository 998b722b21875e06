"""Follows a node's `/watch`, reconnects, and moves to another node if that is better."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal, cast
from urllib.parse import quote

from .error import LOG, Error
from .nodes import PROBE_INTERVAL, Nodes
from .retry import PAUSE
from .transport import parse_events
from .value import Version, decode, version_of

SILENCE_MAX = 7  # a node that misses two heartbeats counts as dead
TYPES = ("put", "delete", "expire", "reset", "ready")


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
        self._stream = Stream(nodes, prefix, is_mirror=not changes_only)
        self._changes = self._stream.changes()
        self._pid = os.getpid()
        self._is_new, self._is_ready = not changes_only, False
        next(self._changes)
        self._stream.has_started = True

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Change:
        while not self._stream.is_closed:
            if change := self._poll():
                return change
        raise StopIteration

    def _poll(self) -> Change | None:
        """Waits for the node's next message, and returns None unless that is for the caller."""
        if self._pid != os.getpid():
            raise RuntimeError("processes cannot share a kvs watch; create it after the fork")
        try:
            change = next(self._changes)
        except StopIteration:
            # An exception, such as a KeyboardInterrupt, has ended the generator.
            self._changes = self._stream.changes()
            return None
        # A node begins with a reset, and sends "ready" after every commit.
        if not change or {"reset": self._is_new, "ready": self._is_ready}.get(change.type):
            return None
        self._is_new = False
        if change.type in ("reset", "ready"):
            self._is_ready = change.type == "ready"
        return change

    def close(self) -> None:
        """Closes the watch. Another thread or a signal handler may call this. An iteration that is
        waiting then ends with the node's next heartbeat, which takes up to 3 seconds.
        """
        self._stream.is_closed = True
        with suppress(ValueError):  # it is running
            self._changes.close()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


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

    def changes(self) -> Generator[Change | None, None, None]:
        """Yields None for any other message, such as the first of a connection."""
        nodes = self._nodes
        deadline = time.monotonic() + nodes.retry_for
        self.node = nodes.best_for_watch(self.node)
        while not self.is_closed:
            self.is_live = False
            try:
                for event in self._events(self.node):
                    self.position, name = event.get("id", self.position), event.get("event", "")
                    self.is_live |= name == "ready" or not self._is_mirror
                    yield _change(name, json.loads(event["data"])) if name in TYPES else None
                continue
            except Error as error:
                has_worked, self.is_live = self.is_live, False
                is_retried = error._is_temporary and time.monotonic() < deadline
                if not (nodes.may_pass(error) if self.has_started else is_retried):
                    raise
                if not error._is_temporary:
                    LOG.warning("a kvs watch is interrupted: %s", error)
                    time.sleep(20 * PAUSE)
            time.sleep(5 * PAUSE)
            # Only the same node can resume the stream. The client's calls stay where they are.
            can_resume = has_worked and nodes.state(self.node).has_answered
            self.node = nodes.best_for_watch(self.node if can_resume else nodes.after(self.node))

    def _events(self, node: int) -> Iterator[dict[str, str]]:
        """Yields the events of one connection, until the stream is closed or has moved."""
        nodes, best, has_ended = self._nodes, node, threading.Event()

        def look_around() -> None:
            nonlocal best
            while not has_ended.wait(2 * PROBE_INTERVAL):
                best = nodes.best_for_watch(node)

        if nodes.count > 1:
            threading.Thread(target=look_around, daemon=True).start()
        endpoint, timeout = nodes.endpoints[node], max(nodes.timeout, SILENCE_MAX)
        try:
            with endpoint.send("GET", self._path, timeout, {"Last-Event-ID": self.position}) as got:
                for event in parse_events(got):
                    if self.is_closed or best != node:
                        self.node = best
                        return
                    yield event
            raise endpoint.unavailable("the stream ended")
        finally:
            has_ended.set()


def _change(name: str, data: dict[str, Any]) -> Change:
    if name == "put":
        return Change("put", data["key"], decode(data), version_of(data), "omitted" in data)
    return Change(cast(Any, name), data.get("key", ""))
