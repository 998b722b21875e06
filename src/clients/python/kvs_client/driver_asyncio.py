"""The driver of `AsyncClient`, which uses aiohttp.

Calls and watches run in the caller's event loop. Locks, mirrors and probes have to go on while that
loop is stalled, or after it has ended. They are tasks of a second loop, whose one thread serves all
clients of the process.
"""

from __future__ import annotations

import asyncio
import io
import os
import selectors
import ssl
import threading
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, TypeVar
from urllib.parse import SplitResult
from weakref import WeakKeyDictionary, WeakSet

import aiohttp
import aiohttp.http
from urllib3.util import wait_for_read
from yarl import URL

from .driver import Event, Failure, NotSent
from .fork import GUARD
from .lanes import Lane

_T = TypeVar("_T")

# A larger body may not fit into the socket's buffer, and aiohttp has no timeout for sending.
SMALL_BODY_MAX = 8192

_ERRORS = aiohttp.ClientError, aiohttp.http.HttpProcessingError, asyncio.TimeoutError, OSError
_BACKGROUND: dict[int, asyncio.AbstractEventLoop] = {}  # by process
# The garbage collector must not end these: it would drop a task, and complain about a session.
_IN_USE: set[Future[None] | aiohttp.ClientSession] = set()


class AsyncioDriver:
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._sessions: dict[asyncio.AbstractEventLoop, _Session] = {}
        # A loop that has stalled or ended must not keep the slots from another.
        self._lanes: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[tuple[bool, bool], Lane]]
        self._lanes = WeakKeyDictionary()

    async def send(
        self,
        node: SplitResult,
        method: str,
        path: str,
        headers: dict[str, str],
        body: bytes | None,
        timeout: float,
    ) -> _Response:
        loop = asyncio.get_running_loop()
        session = self._sessions.get(loop) or await self._open(loop)
        is_large = len(body or b"") > SMALL_BODY_MAX
        # The extra second lets a failure to connect come first.
        total = timeout + 1 if is_large else None
        try:
            response = await session.http.request(
                method,
                URL(f"{node.scheme}://{node.netloc}{node.path}{path}", encoded=True),
                headers=headers,
                data=io.BytesIO(body) if body and is_large else body,
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(total=total, connect=timeout, sock_read=timeout),
            )
        except _ERRORS as cause:
            raise _as_failure(cause) from cause
        if response.connection:  # more is to come
            session.unfinished.add(response)
        return _Response(response)

    def lane(self, is_strong: bool, in_doubt: bool) -> Lane:
        lanes = self._lanes.setdefault(asyncio.get_running_loop(), defaultdict(Lane))
        return lanes[is_strong, in_doubt]

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, event: Event, seconds: float | None = None) -> bool:
        loop = asyncio.get_running_loop()
        woken = loop.create_future()

        def wake() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(woken.cancel)

        event.listeners.add(wake)
        try:
            if not event.is_set():
                await asyncio.wait([woken], timeout=seconds)
        finally:
            event.listeners.remove(wake)
        return event.is_set()

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        loop = _background_loop()
        task = asyncio.run_coroutine_threadsafe(work(), loop)
        _IN_USE.add(task)
        task.add_done_callback(_IN_USE.remove)
        task.add_done_callback(Future.result)  # this logs an exception

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        return asyncio.run_coroutine_threadsafe(work, _background_loop()).result()

    async def close(self) -> None:
        sessions, self._sessions = self._sessions, {}
        if own := sessions.get(asyncio.get_running_loop()):
            await own.closer.aclose()

    async def _open(self, loop: asyncio.AbstractEventLoop) -> _Session:
        session = _Session(self._tls)
        with GUARD:
            in_use = {it: other for it, other in self._sessions.items() if not it.is_closed()}
            self._sessions = {**in_use, loop: session}
        await session.closer.__anext__()
        return session


class _Session:
    """A client's connections in one event loop."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        connector = _Connector(tls)
        self.http = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            middlewares=[connector.send_once],
            skip_auto_headers=["Accept-Encoding", "Content-Type"],
        )
        self.unfinished: WeakSet[aiohttp.ClientResponse] = WeakSet()
        self.closer = _close_later(self.http, self.unfinished)


class _Connector(aiohttp.TCPConnector):
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        # The lanes are the limit. Watches and waits for locks would fill this one.
        super().__init__(limit=0, ssl=tls or True)
        self._kvs_used: WeakSet[object] = WeakSet()
        self._kvs_transports: WeakKeyDictionary[object, asyncio.Transport | None]
        self._kvs_transports = WeakKeyDictionary()

    async def send_once(
        self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """If aiohttp saw its own error, it would repeat a put or a delete, and hide the doubt."""
        try:
            return await send(request)
        except BaseException as cause:
            # Closing TLS in good order keeps the socket open until the node answers. A frozen node
            # has to find it closed, or it would store a write that the client has given up on.
            transport = self._kvs_transports.get(request)
            if transport and transport.is_closing():
                transport.abort()
            if isinstance(cause, _ERRORS):
                raise _as_failure(cause) from cause
            raise

    async def connect(
        self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any
    ) -> aiohttp.connector.Connection:
        connection = await self._connect_live(req, *arguments, **options)
        self._kvs_transports[req] = connection.transport
        return connection

    async def _connect_live(self, *arguments: Any, **options: Any) -> aiohttp.connector.Connection:
        """A loop that has stalled has not noticed yet which idle connections were closed."""
        while True:
            connection = await super().connect(*arguments, **options)
            if connection.protocol not in self._kvs_used:
                self._kvs_used.add(connection.protocol)
                return connection
            socket = connection.transport and connection.transport.get_extra_info("socket")
            if socket and not wait_for_read(socket, timeout=0):
                return connection
            connection.close()


async def _close_later(
    session: aiohttp.ClientSession, unfinished: WeakSet[aiohttp.ClientResponse]
) -> AsyncGenerator[None, None]:
    """An event loop closes a generator when the loop ends, or when the generator is dropped."""
    pid = os.getpid()
    _IN_USE.add(session)
    try:
        yield
    finally:
        if os.getpid() == pid:  # a forked process must leave its parent's connections alone
            _IN_USE.remove(session)
            # Closing the session alone would leave their readers waiting for ever.
            for response in [*unfinished]:
                _Response(response).close()
            await session.close()


def _as_failure(cause: Exception) -> Failure:
    is_unsent = isinstance(cause, (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError))
    return (NotSent if is_unsent else Failure)(str(cause) or "timed out")


class _Response:
    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response, self.status = response, response.status
        self.headers: Mapping[str, str] = response.headers
        self._next_check: asyncio.TimerHandle | None = None

    async def read_some(self) -> bytes:
        self._check_connection()
        try:
            return await self._response.content.readany()
        except _ERRORS as cause:
            raise _as_failure(cause) from cause
        finally:
            if self._next_check:
                self._next_check.cancel()

    def _check_connection(self, is_waiting: bool = False) -> None:
        """After a malformed chunk, aiohttp closes the connection and drops its timeout, but lets
        the reader wait for ever."""
        if not (connection := self._response.connection):  # all has arrived
            return
        if is_waiting and connection.closed:
            self.close()
        else:
            self._next_check = asyncio.get_running_loop().call_later(1, self._check_connection, True)

    def close(self) -> None:
        # Closing TLS in good order would wait for a node that may never answer.
        if (connection := self._response.connection) and connection.transport:
            connection.transport.abort()
        self._response.close()


def _background_loop() -> asyncio.AbstractEventLoop:
    with GUARD:
        if (pid := os.getpid()) not in _BACKGROUND:
            # With epoll, a forked process that closed its copy of a socket would unregister ours.
            selector = getattr(selectors, "PollSelector", selectors.DefaultSelector)()
            loop = asyncio.SelectorEventLoop(selector)
            # The thread holds on to what is in use, because the interpreter's exit frees globals.
            run = lambda _: loop.run_forever()
            threading.Thread(target=run, args=[_IN_USE], name="kvs", daemon=True).start()
            _BACKGROUND[pid] = loop
        return _BACKGROUND[pid]
