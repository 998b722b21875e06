"""Sends one request to one node, and checks that the response really comes from a node."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import closing
from typing import Any
from urllib.parse import SplitResult

from .driver import Driver, Failure, NotSent, Response
from .error import Error
from .options import Token
from .value import time_of

# Large enough for the biggest scan page after base64 encoding. It is also the limit of an event.
RESPONSE_BYTES_MAX = 128 << 20
TEMPORARY = (408, 429, 502, 503, 504)


class Endpoint:
    """One node."""

    def __init__(self, url: SplitResult, token: Token, driver: Driver) -> None:
        self._url, self._token, self._driver = url, token, driver
        self._has_unchecked_path = bool(url.path)

    async def fetch(
        self,
        method: str,
        path: str,
        timeout: float,
        headers: dict[str, str] | None = None,
        body: bytes | None = None,
        parse_float: Callable[[str], float] | None = None,
        is_any_json: bool = False,
    ) -> tuple[Any, str | None]:
        """Returns the JSON of a successful response, and its `Kvs-Seen` token."""
        await self._check_path(timeout)
        try:
            with closing(await self._send(method, path, timeout, headers or {}, body)) as response:
                found = json.loads(await _read_all(response), parse_float=parse_float)
                if not (is_any_json or isinstance(found, dict)):
                    raise self._from_proxy(response.status)
                return found, response.headers.get("Kvs-Seen")
        except (Failure, json.JSONDecodeError, UnicodeDecodeError) as cause:
            raise self.unavailable(cause) from cause

    async def stream(self, path: str, timeout: float, position: str) -> Events:
        await self._check_path(timeout)
        try:
            response = await self._send("GET", path, timeout, {"Last-Event-ID": position}, None)
        except Failure as cause:
            raise self.unavailable(cause) from cause
        return Events(self, response)

    def unavailable(self, cause: object) -> Error:
        advice = "; check KVS_CA" if "certificate" in str(cause) else ""
        error = Error("unavailable", f"{self._url.geturl()}: {cause}{advice}")
        error._is_temporary, error._in_doubt = True, not isinstance(cause, NotSent)
        return error

    async def _check_path(self, timeout: float) -> None:
        """Checks once that the URL's path leads to the root of the API. A proxy may serve the API
        under any path. But under a node's own `/v1` or `/kv`, a request would succeed with another
        meaning."""
        if not self._has_unchecked_path:
            return
        headers, body = self._token.header(), bytearray()
        try:
            probe = self._driver.send(self._url, "GET", "/health/live", headers, None, timeout)
            with closing(await probe) as response:
                status, is_node = response.status, "Kvs-Node" in response.headers
                # The stream of a watch would never end.
                if is_node and "json" in response.headers.get("Content-Type", ""):
                    body = await _read_all(response)
        except Failure as cause:
            raise self.unavailable(NotSent(cause)) from cause
        if status in TEMPORARY or (not is_node and self._from_proxy(status)._is_temporary):
            raise self.unavailable(NotSent(f"its health check has returned status {status}"))
        # A proxy need not pass on every route.
        if is_node and not (status == 200 and body.startswith(b'{"status"')):
            advice = "is not the root of kvs's API; remove the path from the URL"
            raise Error("bad_request", f"{self._url.geturl()} {advice}")
        self._has_unchecked_path = False

    async def _send(
        self, method: str, path: str, timeout: float, headers: dict[str, str], body: bytes | None
    ) -> Response:
        """Empty headers are left out."""
        headers = {**self._token.header(), **{name: it for name, it in headers.items() if it}}
        response = await self._driver.send(self._url, method, path, headers, body, timeout)
        # A node also serves Consul's API, whose reads carry that index.
        is_node = "Kvs-Node" in response.headers and "X-Consul-Index" not in response.headers
        if is_node and response.status < 300:
            return response
        with closing(response):
            if not is_node:
                raise self._from_proxy(response.status)
            raise self._rejection(response, await _read_all(response))

    def _from_proxy(self, status: int) -> Error:
        error = self.unavailable(f"status {status} from a server that is not a kvs node")
        error._status = status
        # A proxy can fail or time out after it has passed the request on.
        error._in_doubt = status == 408 or not 300 <= status < 499
        error._is_temporary = error._in_doubt or status == 429
        return error

    def _rejection(self, response: Response, body: bytearray) -> Error:
        try:
            problem = json.loads(body)
            error = Error(problem["code"], problem["detail"])
        except (ValueError, KeyError, TypeError):
            return self._from_proxy(response.status)
        error.current, error._fresh_uuid = problem.get("current"), problem.get("fresh_uuid")
        error.keys, error.fields = problem.get("keys", []), problem.get("fields", [])
        error.earliest = time_of(problem["earliest"]) if "earliest" in problem else None
        error._status, error._seen = response.status, response.headers.get("Kvs-Seen")
        # Unlike a full disk, a full register is full on every node.
        is_final = error.code == "storage_full" and "Retry-After" not in response.headers
        error._is_temporary = response.status in TEMPORARY and not is_final
        error._in_doubt = response.status in (500, 502, 504) and error.code != "not_seen_yet"
        return error


async def _read_all(response: Response) -> bytearray:
    body = bytearray()
    while piece := await response.read_some():
        if len(body) + len(piece) > RESPONSE_BYTES_MAX:
            raise Failure("the response is too large")
        body += piece
    return body


class Events:
    """Parses Server-Sent Events, and drops one that is cut off."""

    def __init__(self, endpoint: Endpoint, response: Response) -> None:
        self._endpoint, self._response = endpoint, response
        self._rest = bytearray()  # the start of the next event

    async def next(self) -> list[dict[str, str]]:
        """Returns the fields of all events that have arrived, and waits if there are none."""
        rest = self._rest
        while True:
            try:
                piece = await self._response.read_some()
            except Failure as cause:
                raise self._endpoint.unavailable(cause) from cause
            if not piece:
                raise self._endpoint.unavailable("the stream ended")
            searched = max(len(rest) - 1, 0)
            rest += piece
            if len(rest) > RESPONSE_BYTES_MAX:
                raise self._endpoint.unavailable("an event is too large")
            if (end := rest.rfind(b"\n\n", searched)) >= 0:
                text = rest[:end].decode()
                del rest[: end + 2]
                return [*map(_fields, text.split("\n\n"))]

    def close(self) -> None:
        self._response.close()


def _fields(event: str) -> dict[str, str]:
    fields = {}
    for line in event.split("\n"):
        name, _, fields[name] = line.partition(": ")
    return fields
