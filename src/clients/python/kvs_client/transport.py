"""Sends one request to one node, and checks that the response really comes from a node."""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any
from urllib.parse import SplitResult

import urllib3
from urllib3.connection import HTTPSConnection
from urllib3.exceptions import ConnectTimeoutError, HTTPError

from .error import Error
from .fork import GUARD
from .options import Token


class Endpoint:
    """One node, and the connections to it."""

    def __init__(self, url: SplitResult, token: Token, tls: ssl.SSLContext | None) -> None:
        self._url, self._token, self._tls = url, token, tls
        self._pools: dict[int, urllib3.HTTPConnectionPool] = {}

    @contextmanager
    def send(
        self,
        method: str,
        path: str,
        timeout: float,
        headers: dict[str, str] | None = None,
        body: bytes | None = None,
    ) -> Iterator[urllib3.BaseHTTPResponse]:
        """Yields a successful response. Empty headers are left out."""
        headers = {name: value for name, value in (headers or {}).items() if value}
        try:
            response = self._pool().urlopen(
                method,
                self._url.path + path,
                body,
                {**self._token.header(), **headers},
                retries=False,
                redirect=False,
                timeout=timeout,
                preload_content=False,
            )
            # A response that was read to its end has already given its connection back.
            with closing(response):
                if "Kvs-Node" not in response.headers:
                    raise self._from_proxy(response.status)
                if response.status >= 300:
                    raise self._rejection(response)
                yield response
        except (HTTPError, OSError, json.JSONDecodeError) as cause:
            error = self.unavailable(cause)
            # urllib3 uses this class for every failure to connect.
            error._in_doubt = not isinstance(cause, ConnectTimeoutError)
            raise error from cause

    def unavailable(self, cause: object) -> Error:
        advice = "; check KVS_CA" if "certificate" in str(cause) else ""
        error = Error("unavailable", f"{self._url.geturl()}: {cause}{advice}")
        error._is_temporary = True
        return error

    def _from_proxy(self, status: int) -> Error:
        error = self.unavailable(f"status {status} from a server that is not a kvs node")
        error._status = status
        # A proxy can fail or time out after it has passed the request on.
        error._in_doubt = status == 408 or not 300 <= status < 499
        error._is_temporary = error._in_doubt or status == 429
        return error

    def _rejection(self, response: urllib3.BaseHTTPResponse) -> Error:
        try:
            problem = json.loads(response.read())
            error = Error(problem["code"], problem["detail"])
        except (ValueError, KeyError, TypeError):
            return self._from_proxy(response.status)
        error.current, error._fresh_uuid = problem.get("current"), problem.get("fresh_uuid")
        error._status, error._seen = response.status, response.headers.get("Kvs-Seen")
        # Unlike a full disk, a full register is full on every node.
        is_final = error.code == "storage_full" and "Retry-After" not in response.headers
        error._is_temporary = response.status in (408, 429, 502, 503, 504) and not is_final
        error._in_doubt = response.status in (500, 502, 504) and error.code != "not_seen_yet"
        return error

    def _pool(self) -> urllib3.HTTPConnectionPool:
        # Processes that shared a connection would get each other's responses.
        pid, host, port = os.getpid(), self._url.hostname or "", self._url.port
        with GUARD:
            if pid not in self._pools and self._url.scheme == "https":
                self._pools = {pid: _TlsPool(host, port, maxsize=64, ssl_context=self._tls)}
            elif pid not in self._pools:
                self._pools = {pid: urllib3.HTTPConnectionPool(host, port, maxsize=64)}
            return self._pools[pid]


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


def parse_events(response: urllib3.BaseHTTPResponse) -> Iterator[dict[str, str]]:
    """Parses Server-Sent Events, and drops one that is cut off."""
    event: dict[str, str] = {}
    line = bytearray()
    while piece := response.read1(65536):
        *ends, rest = piece.split(b"\n")
        for end in ends:
            line += end
            if line:
                name, _, value = line.decode().partition(": ")
                event[name] = value
                line.clear()
            else:
                yield event
                event = {}
        line += rest
