"""The driver of `Client`, which uses urllib3 and threads."""

from __future__ import annotations

import os
import ssl
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, TypeVar
from urllib.parse import SplitResult

import urllib3
from urllib3.connection import HTTPSConnection
from urllib3.exceptions import ConnectTimeoutError, HTTPError

from .driver import Event, Failure, NotSent
from .fork import GUARD

_T = TypeVar("_T")

IDLE_CONNECTIONS_MAX = 64


class BlockingDriver:
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        # Processes that shared a connection would get each other's responses.
        self._pools: dict[tuple[int, SplitResult], urllib3.HTTPConnectionPool] = {}

    async def send(
        self,
        node: SplitResult,
        method: str,
        path: str,
        headers: dict[str, str],
        body: bytes | None,
        timeout: float,
    ) -> _Response:
        with _as_failure():
            response = self._pool(node).urlopen(
                method,
                node.path + path,
                body,
                headers,
                retries=False,
                redirect=False,
                timeout=timeout,
                preload_content=False,
            )
        return _Response(response)

    def lane(self, is_strong: bool, in_doubt: bool) -> None:
        """The caller's threads are the limit."""

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def wait(self, event: Event, seconds: float | None = None) -> bool:
        return event.wait(seconds and min(seconds, threading.TIMEOUT_MAX / 2))

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        threading.Thread(target=lambda: self.run(work()), daemon=True).start()

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        try:
            work.send(None)
        except StopIteration as end:
            result: _T = end.value
            return result
        raise AssertionError("the blocking driver never suspends")

    def close(self) -> None:
        with GUARD:
            while self._pools:
                self._pools.popitem()[1].close()

    def _pool(self, node: SplitResult) -> urllib3.HTTPConnectionPool:
        name, address = (os.getpid(), node), (node.hostname or "", node.port)
        with GUARD:
            if name not in self._pools:
                self._pools[name] = (
                    _TlsPool(*address, maxsize=IDLE_CONNECTIONS_MAX, ssl_context=self._tls)
                    if node.scheme == "https"
                    else urllib3.HTTPConnectionPool(*address, maxsize=IDLE_CONNECTIONS_MAX)
                )
            return self._pools[name]


class _Response:
    def __init__(self, response: urllib3.BaseHTTPResponse) -> None:
        self._response, self.status = response, response.status
        self.headers: Mapping[str, str] = response.headers

    async def read_some(self) -> bytes:
        with _as_failure():
            return self._response.read1(65536)

    def close(self) -> None:
        self._response.close()


@contextmanager
def _as_failure() -> Iterator[None]:
    try:
        yield
    except ConnectTimeoutError as cause:  # urllib3 uses this class for every failure to connect
        raise NotSent(cause) from cause
    except (HTTPError, OSError) as cause:
        raise Failure(cause) from cause


class _TlsConnection(HTTPSConnection):
    def connect(self) -> None:
        try:
            super().connect()
        except OSError as cause:
            # Otherwise a failed handshake would look like a lost response.
            raise ConnectTimeoutError(str(cause)) from cause

    def request(self, *arguments: Any, **options: Any) -> None:
        # A node that refuses a large body hangs up, but has said why.
        with suppress(ssl.SSLError):
            super().request(*arguments, **options)


class _TlsPool(urllib3.HTTPSConnectionPool):
    ConnectionCls = _TlsConnection
