"""A copy of a prefix in memory, which is kept current in the background."""

from __future__ import annotations

import inspect
import os
import weakref
from collections.abc import Callable
from typing import Any

from .driver import Event
from .error import LOG
from .fork import GUARD, check_uwsgi
from .nodes import Nodes
from .value import Object, decode
from .watch import Stream

_GONE = object()  # the new value of a key that is deleted or has expired
_MIRRORS: weakref.WeakSet[Mirror] = weakref.WeakSet()


class Mirror:
    """Reading a mirror never waits for the network. It keeps its last values while no node answers.

    After a permanent error, such as an expired token, reading the mirror raises that error. If the
    token comes from a file, the client waits for a new token in that file instead.
    """

    def __init__(
        self, nodes: Nodes, prefix: str, on_change: Callable[[Mirror], object] | None
    ) -> None:
        check_uwsgi()
        if inspect.iscoroutinefunction(on_change) or not (on_change is None or callable(on_change)):
            raise TypeError("on_change must be a plain function; with asyncio, use a watch")
        self._nodes, self._prefix, self._on_change = nodes, prefix, on_change
        self._values: Object = {}
        self._position = ""  # of `_values`, once they are complete
        self._error: Exception | None = None

    async def _load(self) -> Mirror:
        self._start()
        try:
            await self._nodes.driver.wait(self._begun)
        except BaseException:
            self.close()
            raise
        with GUARD:
            self._check()
            _MIRRORS.add(self)
        return self

    def get(self, key: str, default: Any = None) -> Any:
        """Returns the value of `key`. Pass the full key, including the prefix. Do not modify the
        value."""
        self._check()
        with GUARD:
            return self._values.get(key, default)

    def all(self) -> dict[str, Any]:
        """Returns a dict of all keys and values."""
        self._check()
        with GUARD:
            return dict(self._values)

    def is_connected(self) -> bool:
        """Like `Client.is_connected`, for the node that the copy comes from. If this is false, the
        copy may be out of date. Unlike reading the mirror, this call makes a request and blocks.
        """
        self._check()
        nodes, stream = self._nodes, self._stream
        return stream.is_live and nodes.driver.run(nodes.is_connected([stream.node]))

    def close(self) -> None:
        """Stops updating the copy. Reading it then raises a `ValueError`."""
        self._error = ValueError("the mirror is closed")
        self._stream.is_closed = True

    def _check(self) -> None:
        self._nodes.check_open()
        if self._error:
            raise self._error.with_traceback(None)
        if self._pid != os.getpid():
            raise RuntimeError("this kvs mirror has lost its thread; create it after the fork")

    def _start(self) -> None:
        self._pid = os.getpid()
        self._stream = Stream(self._nodes, self._prefix, True, self._position)
        self._begun = Event()
        self._nodes.driver.spawn(self._follow)

    async def _follow(self) -> None:
        values = self._values
        changes: Object = {}
        try:
            while not self._stream.is_closed:
                for name, data in await self._stream.receive():
                    if name == "put":
                        changes[data["key"]] = decode(data)
                    elif name in ("delete", "expire"):
                        changes[data["key"]] = _GONE
                    elif name == "reset":
                        values, changes = {}, {}
                    elif name == "ready" and (changes or values is not self._values):
                        self._publish(values, changes)
                        changes = {}
        except Exception as error:
            if self._position and not (self._error or self._nodes.is_closed):
                LOG.exception("a kvs mirror has stopped")
            self._error = error
        self._stream.disconnect()
        self._begun.set()

    def _publish(self, values: Object, changes: Object) -> None:
        with GUARD:
            for key, value in changes.items():
                if value is not _GONE:
                    values[key] = value
                else:
                    values.pop(key, None)
            self._values, self._position = values, self._stream.position
            self._stream.has_started = True
        try:
            if self._on_change:
                self._on_change(self)
        except (Exception, SystemExit):  # the next change may be the correction
            LOG.exception("the callback of a kvs mirror has failed")
        self._begun.set()


def _resume_in_child() -> None:
    for mirror in _MIRRORS:
        if not mirror._error:
            mirror._start()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_resume_in_child)
