"""A client for kvs.

It reads KVS_URL (nodes, separated by commas), KVS_CA (a PEM file), and KVS_TOKEN or KVS_TOKEN_FILE,
which is read again for each request. A `str` is stored as text, `bytes` as they are, and anything
else as JSON. Threads and forked processes can share a client.
"""

from __future__ import annotations

import base64
import copy
import itertools
import json
import logging
import os
import ssl
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, urlsplit
from uuid import UUID, uuid4

import urllib3
from urllib3.connection import HTTPSConnection
from urllib3.exceptions import ConnectTimeoutError, HTTPError

__all__ = ["Client", "Entry", "Error", "Lock", "Mirror", "Swap", "Version"]

# All times are in seconds.
SILENCE = 7  # a node answers within 5 s, and a watch has a heartbeat every 3 s
PATIENCE = 20  # how long a request keeps trying
PAUSE = 0.1
SEEN_KEYS_MAX = 10_000
SEEN_TOKENS_MAX = 16  # a node accepts no more in one request
TEMPORARY = (408, 429, 502, 503, 504)
# The voters give every try of a strong write the same one of these answers.
FINAL = ("precondition_failed", "patch_failed", "not_json")
LOG = logging.getLogger(__name__)

_T = TypeVar("_T")
_Object = dict[str, Any]
# Guards all that threads share. A fork takes it too, so that no child inherits half a change.
_GUARD = threading.RLock()
_MIRRORS: weakref.WeakSet[Mirror] = weakref.WeakSet()


class Error(Exception):
    """`code` is the node's error code, `unavailable`, `outcome_unknown` or `lock_lost`."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(code, detail)  # pickle passes these to the constructor
        self.code = code
        self.detail = detail
        self.current: _Object | None = None  # the key's envelope, if a condition failed
        self._fresh_uuid: str | None = None  # replaces a uuid that was dated by a wrong clock
        self._seen: str | None = None
        self._is_temporary = False
        self._is_from_proxy = False
        self._in_doubt = False  # whether this try may have taken effect

    def __str__(self) -> str:
        return f"{self.code}: {self.detail}"


class Version(NamedTuple):
    """Identifies one write of a key. The timestamp is in microseconds since 1970."""

    uuid: str
    timestamp: int


class Entry(NamedTuple):
    value: Any
    version: Version


@dataclass(frozen=True)
class Swap:
    """The result of `cas`, which is true if the swap won.

    If it won, `version` is the new version, or None if only a lost response had it. If it lost,
    `value` and `version` are the current ones, or None if the key does not exist. `value` is also
    None if the token may not read it.
    """

    swapped: bool
    version: Version | None = None
    value: Any = None

    def __bool__(self) -> bool:
        return self.swapped


class Client:
    """Uses one node until it fails, and then the next.

    It reads its own writes on any node, or fails with `not_seen_yet`. A write that fails with
    `outcome_unknown` may have taken effect.
    """

    def __init__(
        self,
        url: str | None = None,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        token_file: str | os.PathLike[str] | None = None,
    ) -> None:
        if not token_file:
            token = token or os.environ.get("KVS_TOKEN")
        self._nodes = _Nodes(
            url or os.environ.get("KVS_URL") or "http://127.0.0.1:8080",
            token or "",
            ca or os.environ.get("KVS_CA") or None,
            None if token else token_file or os.environ.get("KVS_TOKEN_FILE"),
        )
        self._seen = self._nodes.seen

    def get(self, key: str, default: Any = None) -> Any:
        """Returns the value of `key`, or `default` if it has none."""
        found = self._read(key)
        return _decode(found) if found else default

    def read(self, key: str) -> Entry | None:
        """Returns the value of `key` with its version, or None if it has none."""
        found = self._read(key)
        return Entry(_decode(found), _version(found)) if found else None

    def put(self, key: str, value: Any, ttl: float | None = None) -> None:
        """Stores a value, which expires after `ttl` seconds if that is given."""
        query = "" if ttl is None else f"?ttl={_duration(ttl)}"
        retry = _retry(key, _Retry.ANY_NODE)
        reply = self._nodes.request("PUT", f"/kv/{quote(key)}{query}", _encode(value), retry)
        self._seen.remember([key], reply.seen)

    def delete(self, key: str) -> None:
        """Deletes `key` if it exists."""
        retry = _retry(key, _Retry.ANY_NODE)
        # A node that lacks our last write might find nothing to delete.
        seen = self._seen.of([key])
        with _ignoring("key_not_found"):
            reply = self._nodes.request("DELETE", f"/kv/{quote(key)}", None, retry, seen)
            self._seen.remember([key], reply.seen)

    def cas(
        self,
        key: str,
        expected: Version | UUID | str | int | None,
        value: Any,
        ttl: float | None = None,
    ) -> Swap:
        """Stores a value if `key` has the expected version, uuid or timestamp. None expects that
        the key does not exist. Only a key under strong/ is safe from swaps on other nodes.
        """
        lifetime = {} if ttl is None else {"ttl": _duration(ttl)}
        try:
            return Swap(True, self._swap(key, expected, _encode(value), lifetime))
        except Error as error:
            if error.code != "precondition_failed":
                raise
            current = error.current
        # A large value is omitted. If the token may not read it, so is its size.
        if current and current.get("omitted") and "size" in current:
            current = self._read(key)
        if not current:
            return Swap(False)
        return Swap(False, _version(current), None if current.get("omitted") else _decode(current))

    def update(self, key: str, change: Callable[[Any], _T], default: Any = None) -> _T:
        """Replaces the value with `change(value)`, keeps its expiry, and returns the new value.

        `change` runs again if another client writes first, but only one result is stored. After
        the error `outcome_unknown`, one may have been. Only a key under strong/ is safe from
        updates on other nodes.
        """
        while True:
            old = self._read(key)
            value = change(_decode(old) if old else copy.deepcopy(default))
            expected = _version(old) if old else None
            with _ignoring("precondition_failed"):
                self._swap(key, expected, _encode(value, old), {"ttl": "keep"}, "?queue=true")
                return value

    def list(self, prefix: str) -> dict[str, Any]:
        """Returns a dict of the keys under `prefix` and their values. It is not a snapshot."""
        seen = self._seen.under(prefix)
        values: _Object = {}
        page: _Object = {"next": ""}
        while "next" in page:
            path = f"/scan/{quote(prefix)}?values=true&limit=1000&after={quote(page['next'])}"
            page = self._nodes.request("GET", path, seen=seen).body
            values.update((item["key"], _decode(item)) for item in page["items"])
        return values

    def txn(
        self,
        compare: Sequence[Mapping[str, Any]] = (),
        success: Sequence[Mapping[str, Any]] = (),
        failure: Sequence[Mapping[str, Any]] = (),
    ) -> dict[str, Any]:
        """Runs a transaction as `kvs txn --help` describes it, and returns a dict with `succeeded`
        and `results`. It never runs twice. After the error `outcome_unknown`, it may have run.
        """
        operations = [*success, *failure]
        writes = _keys(one for one in operations if "get" not in one)
        retry = _retry(writes[0], _Retry.SAME_NODE) if writes else _Retry.READ
        seen = self._seen.of([one.get("key", "") for one in compare] + [*_keys(operations)])
        body = _json({"compare": compare, "success": success, "failure": failure})
        reply = self._nodes.request("POST", "/txn", body, retry, seen)
        has_succeeded = reply.body.get("succeeded")
        ran = success if has_succeeded else failure
        self._seen.remember(_keys(one for one in ran if "get" not in one), reply.seen)
        # As with a swap, an earlier try may be why the comparisons have failed.
        if reply.in_doubt and retry is _Retry.SAME_NODE and not has_succeeded:
            raise Error("outcome_unknown", "an earlier try of the transaction may have succeeded")
        return reply.body

    def mirror(self, prefix: str, on_change: Callable[[Mirror], object] | None = None) -> Mirror:
        """Returns a complete copy of `prefix` and the keys under it, which a thread keeps current.

        That thread calls `on_change(mirror)` once the copy is complete, and after each change.
        The copy never shows a part of a transaction that its node has committed. A forked process
        gets its own thread, which also calls `on_change`.
        """
        return Mirror(self._nodes, prefix, on_change)

    @contextmanager
    def lock(self, key: str, ttl: float = 15) -> Iterator[Lock]:
        """Waits for the lock `key`, and holds it during a `with` block. If this process dies, the
        lock is free after `ttl` seconds. The block ends with `lock_lost` if the lock was lost.
        A forked process neither holds nor releases its parent's lock.
        """
        lock = Lock(self._nodes, key, ttl)
        try:
            yield lock
        finally:
            was_lost = lock._is_ours() and not lock._release()
        if was_lost:
            raise Error("lock_lost", f"{key} was taken away or could not be renewed in time")

    def _read(self, key: str) -> _Object | None:
        with _ignoring("key_not_found"):
            path = f"/kv/{quote(key)}?format=envelope"
            return self._nodes.request("GET", path, seen=self._seen.of([key])).body
        return None

    def _swap(
        self,
        key: str,
        expected: Version | UUID | str | int | None,
        value: _Body,
        lifetime: _Object,
        query: str = "",
    ) -> Version | None:
        content = {"data_base64": base64.b64encode(value.data).decode(), "content_type": value.type}
        body = _json({"expected": _expectation(expected), **content, **lifetime})
        retry, seen = _retry(key, _Retry.SAME_NODE), self._seen.of([key])
        reply = self._nodes.request("POST", f"/cas/{quote(key)}{query}", body, retry, seen)
        self._seen.remember([key], reply.seen)
        return _version(reply.body) if reply.body else None


class _Retry(Enum):
    """Where a request may be repeated after a try that may have taken effect."""

    READ = auto()  # anywhere, because it has no effect
    STRONG = auto()  # anywhere, because the voters know its uuid
    ANY_NODE = auto()  # a local put or delete, which has no condition to pass twice
    SAME_NODE = auto()  # any other local write, because only that node has its receipt


def _retry(key: str, if_local: _Retry) -> _Retry:
    return _Retry.STRONG if key.startswith("strong/") else if_local


class _Body(NamedTuple):
    data: bytes
    type: str


class _Reply(NamedTuple):
    body: _Object  # empty if an earlier try has stored the write
    seen: str | None
    in_doubt: bool  # whether an earlier try may have taken effect


class _Nodes:
    def __init__(
        self,
        urls: str,
        token: str,
        ca: str | os.PathLike[str] | None,
        token_file: str | os.PathLike[str] | None,
    ) -> None:
        self.urls = [urlsplit(one.strip().rstrip("/")) for one in urls.split(",")]
        if any(url.scheme not in ("http", "https") for url in self.urls):
            raise ValueError(f"each URL must start with http:// or https://: {urls}")
        self.current = 0
        self.seen = _Seen()
        self.token_file = token_file
        self._token = Path(token_file).read_text() if token_file else token
        needs_tls = ca or any(url.scheme == "https" for url in self.urls)
        self._tls = ssl.create_default_context(cafile=ca) if needs_tls else None
        self._pools: list[urllib3.HTTPConnectionPool] = []
        self._pid = 0

    def request(
        self,
        method: str,
        path: str,
        body: _Body | None = None,
        retry: _Retry = _Retry.READ,
        seen: Sequence[str] = (),
        silence: float = SILENCE,
        patience: float = PATIENCE,
    ) -> _Reply:
        """Repeats a request until a node answers, as far as `retry` allows."""
        deadline = time.monotonic() + patience
        headers = {"Content-Type": body.type} if body else {}
        if retry is not _Retry.READ:
            headers["Idempotency-Key"] = _uuid7()
        if seen:
            headers["Kvs-Seen"] = ",".join(seen)
        node, in_doubt = self.current, False
        unseen, untried = None, len(self.urls)
        while True:
            try:
                with self.send(node, method, path, body, headers, silence) as response:
                    token = response.headers.get("Kvs-Seen")
                    return _Reply(json.loads(response.read()), token, in_doubt)
            except Error as failure:
                error = failure
            is_over = time.monotonic() > deadline
            if error.code == "already_stored":
                return _Reply({}, error._seen, True)
            if error._fresh_uuid and not in_doubt and not is_over:
                headers["Idempotency-Key"] = error._fresh_uuid
                continue
            if error._in_doubt and retry is not _Retry.READ:
                in_doubt = True
                headers["Kvs-Retry"] = "true"
            must_stay = in_doubt and retry is _Retry.SAME_NODE
            # A proxy that has lost its node would send the retry to another.
            if not error._is_temporary or (must_stay and error._is_from_proxy):
                break
            if error.code == "not_seen_yet":
                unseen = error
            # Local keys are best written on one node, so wait for one that is only busy.
            is_busy = error.code in ("rate_limited", "overloaded")
            if not is_busy and (is_over or not must_stay):
                node = self._leave(node)
                if unseen and not must_stay:
                    untried -= 1
                    is_over = False  # each node gets its turn
            if unseen and not untried:
                # The writes may have died with their node.
                self.seen.forget(seen)
                error = unseen
                break
            if is_over:
                break
            time.sleep(PAUSE)
        is_final = error.code == "key_not_found" or (retry is _Retry.STRONG and error.code in FINAL)
        if in_doubt and not is_final:
            raise Error("outcome_unknown", f"the write may have taken effect ({error})") from error
        raise error

    @contextmanager
    def send(
        self,
        node: int,
        method: str,
        path: str,
        body: _Body | None,
        headers: dict[str, str],
        silence: float,
    ) -> Iterator[urllib3.BaseHTTPResponse]:
        """Tries a request once, and yields a successful response."""
        try:
            response = self._pool(node).urlopen(
                method,
                self.urls[node].path + path,
                body.data if body else None,
                {**self._authorization(), **headers},
                retries=False,
                redirect=False,
                timeout=silence,
                preload_content=False,
            )
            # A response that was read to its end has already given its connection back.
            with closing(response):
                if response.status >= 300:
                    raise _rejection(response)
                yield response
        except (HTTPError, OSError, json.JSONDecodeError) as cause:
            error = self.unavailable(node, cause)
            # urllib3 uses this class for every failure to connect.
            error._in_doubt = not isinstance(cause, ConnectTimeoutError)
            raise error from cause

    def unavailable(self, node: int, cause: object) -> Error:
        advice = "; check KVS_CA" if "certificate" in str(cause) else ""
        error = Error("unavailable", f"{self.urls[node].geturl()}: {cause}{advice}")
        error._is_temporary = True
        return error

    def _pool(self, node: int) -> urllib3.HTTPConnectionPool:
        with _GUARD:
            # Processes that shared a connection would get each other's responses.
            if self._pid != os.getpid():
                self._pools = [
                    _TlsPool(url.hostname or "", url.port, maxsize=64, ssl_context=self._tls)
                    if url.scheme == "https"
                    else urllib3.HTTPConnectionPool(url.hostname or "", url.port, maxsize=64)
                    for url in self.urls
                ]
                self._pid = os.getpid()
            return self._pools[node]

    def _authorization(self) -> dict[str, str]:
        if self.token_file:
            # The file may be empty or missing for a moment while it is replaced.
            with suppress(OSError):
                self._token = Path(self.token_file).read_text().strip() or self._token
        return {"Authorization": f"Bearer {self._token.strip()}"} if self._token else {}

    def _leave(self, node: int) -> int:
        following = (node + 1) % len(self.urls)
        if self.current == node:  # another thread may have moved on already
            self.current = following
        return following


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


class _Seen:
    """Keeps the `Kvs-Seen` token of the last write of each local key, for the latest keys."""

    def __init__(self) -> None:
        self._writes: OrderedDict[str, tuple[int, str]] = OrderedDict()
        self._numbers = itertools.count()

    def remember(self, keys: Iterable[str], token: str | None) -> None:
        with _GUARD:
            for key in keys:
                if token and not key.startswith("strong/"):
                    self._writes[key] = next(self._numbers), token
                    self._writes.move_to_end(key)
            while len(self._writes) > SEEN_KEYS_MAX:
                self._writes.popitem(last=False)

    def of(self, keys: Iterable[str]) -> Sequence[str]:
        """Returns the latest tokens of `keys` that fit into a request."""
        with _GUARD:
            writes = sorted(
                (self._writes[key] for key in keys if key in self._writes), reverse=True
            )
        return [*dict.fromkeys(token for _, token in writes)][:SEEN_TOKENS_MAX]

    def under(self, prefix: str) -> Sequence[str]:
        folder = prefix.rstrip("/") + "/" if prefix else ""
        with _GUARD:
            return self.of(key for key in self._writes if f"{key}/".startswith(folder))

    def forget(self, tokens: Sequence[str]) -> None:
        with _GUARD:
            kept = (item for item in self._writes.items() if item[1][1] not in tokens)
            self._writes = OrderedDict(kept)


class Mirror:
    """Keeps its last values while no node answers. After a permanent error, such as an expired
    token, reading it raises that error. With a token file, it waits for a new token instead.
    """

    def __init__(
        self, nodes: _Nodes, prefix: str, on_change: Callable[[Mirror], object] | None
    ) -> None:
        self._nodes = nodes
        self._path = f"/watch/{quote(prefix)}?mirror=true"
        self._on_change = on_change
        self._values: _Object = {}
        self._position: str | None = None  # of `_values`, once they are complete
        self._error: Exception | None = None
        self._start()
        self._begun.wait()
        with _GUARD:
            self._checked()
            _MIRRORS.add(self)

    def get(self, key: str, default: Any = None) -> Any:
        """Returns the value of `key`, which includes the prefix."""
        with _GUARD:
            return self._checked().get(key, default)

    def all(self) -> dict[str, Any]:
        """Returns a dict of all keys and values."""
        with _GUARD:
            return dict(self._checked())

    def close(self) -> None:
        self._error = ValueError("the mirror is closed")

    def _checked(self) -> _Object:
        if self._error:
            raise self._error.with_traceback(None)
        return self._values

    def _start(self) -> None:
        self._begun = threading.Event()
        threading.Thread(target=self._follow, daemon=True).start()

    def _follow(self) -> None:
        values = self._values
        changes: dict[str, Entry | None] = {}
        try:
            with closing(self._events()) as events:
                for name, data, position in events:
                    if name == "reset":
                        values, changes = {}, {}
                    elif name == "put":
                        changes[data["key"]] = Entry(_decode(data), _version(data))
                    elif name in ("delete", "expire"):
                        changes[data["key"]] = None
                    elif name == "ready" and (changes or values is not self._values):
                        self._switch(values, changes, position)
                        changes = {}
                        try:
                            if self._on_change:
                                self._on_change(self)
                        except Exception:  # the next change may be the correction
                            LOG.exception("the callback of a kvs mirror has failed")
                        self._begun.set()
        except Exception as error:
            if self._position is not None and not self._error:
                LOG.exception("a kvs mirror has stopped")
            self._error = error
        self._begun.set()

    def _switch(self, values: _Object, changes: dict[str, Entry | None], position: str) -> None:
        with _GUARD:
            for key, entry in changes.items():
                if entry:
                    values[key] = entry.value
                else:
                    values.pop(key, None)
            self._values, self._position = values, position

    def _events(self) -> Generator[tuple[str, _Object, str], None, None]:
        nodes = self._nodes
        deadline = time.monotonic() + PATIENCE
        position = self._position or ""
        # It follows the client to another node, but a broken stream must not move the writes.
        node = followed = nodes.current
        while not self._error:
            try:
                headers = {"Last-Event-ID": position}
                with nodes.send(node, "GET", self._path, None, headers, SILENCE) as response:
                    for block in _blocks(response):
                        if self._error:
                            return
                        position = block.get("id", position)
                        if "event" in block:
                            yield block["event"], json.loads(block["data"]), position
                        if nodes.current == node:
                            followed = node
                        if nodes.current != followed:
                            break
                raise nodes.unavailable(node, "the stream ended")
            except Error as error:
                has_values = self._position is not None
                if error.code == "unauthenticated" and nodes.token_file and has_values:
                    LOG.warning("a kvs mirror is waiting for a new token: %s", error)
                    time.sleep(20 * PAUSE)
                elif not error._is_temporary or (not has_values and time.monotonic() > deadline):
                    raise
            node = (node + 1) % len(nodes.urls)
            if nodes.current != followed:
                node = followed = nodes.current
            time.sleep(5 * PAUSE)


def _resume_in_child() -> None:
    """A forked process has none of its parent's threads."""
    _GUARD.release()
    for mirror in _MIRRORS:
        if not mirror._error:
            mirror._start()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_GUARD.acquire, after_in_parent=_GUARD.release, after_in_child=_resume_in_child
    )


class Lock:
    """`token` is the fencing token, which is greater than that of any earlier holder."""

    token: int

    def __init__(self, nodes: _Nodes, key: str, ttl: float) -> None:
        if not key.startswith("strong/"):
            raise ValueError(f"only a lock under strong/ holds on all nodes; use strong/{key}")
        if ttl < 1:
            raise ValueError("ttl must be at least 1 second, so that the lock can be renewed")
        self._nodes = nodes
        self._path = f"/cas/{quote(key)}"
        self._ttl = ttl
        self._mine = {"text": _uuid7()}
        self._lease = {**self._mine, "ttl": _duration(ttl)}
        self._renewed = 0.0
        self._pid = os.getpid()
        self._is_over = threading.Event()
        while not self._acquire():
            pass
        threading.Thread(target=self._keep, daemon=True).start()

    @property
    def held(self) -> bool:
        """Turns false while a third of the lease is left, so that there is time to stop."""
        if not self._is_ours():
            return False
        if time.monotonic() > self._renewed + self._ttl * 2 / 3:
            self._is_over.set()
        return not self._is_over.is_set()

    def _is_ours(self) -> bool:
        return self._pid == os.getpid()

    def _acquire(self) -> bool:
        try:
            self._swap({"absent": True}, self._lease, "?wait=2s")
        except Error as error:
            if error.code != "precondition_failed":
                raise
            # An earlier try may have taken the lock.
            if (error.current or {}).get("text") != self._mine["text"]:
                return False
        # It is unknown when the lease began, so begin it again.
        self._renewed = time.monotonic()
        with _ignoring("precondition_failed"):
            self.token = self._swap(self._mine, self._lease)["timestamp"]
            return time.monotonic() < self._renewed + self._ttl / 3
        return False

    def _keep(self) -> None:
        with suppress(Error):
            while not self._is_over.wait(self._renewed + self._ttl / 3 - time.monotonic()):
                sent = time.monotonic()
                self._swap_promptly(self._lease)
                if self.held:
                    self._renewed = sent
        self._is_over.set()

    def _release(self) -> bool:
        was_held = self.held
        self._is_over.set()
        try:
            self._swap_promptly({"delete": True})
        except Error as error:  # if no node answers, the lock expires
            if error.code == "precondition_failed":
                return False
        return was_held

    def _swap_promptly(self, change: _Object) -> None:
        # Each node gets its share of the time, in case one of them hangs.
        patience = self._ttl / 3
        self._swap(self._mine, change, silence=patience / len(self._nodes.urls), patience=patience)

    def _swap(
        self, expected: _Object, change: _Object, query: str = "", **limits: float
    ) -> _Object:
        body = _json({"expected": expected, **change})
        return self._nodes.request(
            "POST", self._path + query, body, _Retry.STRONG, (), **limits
        ).body


@contextmanager
def _ignoring(code: str) -> Iterator[None]:
    try:
        yield
    except Error as error:
        if error.code != code:
            raise


def _blocks(response: urllib3.BaseHTTPResponse) -> Iterator[dict[str, str]]:
    """Parses Server-Sent Events, and drops one that is cut off."""
    block: dict[str, str] = {}
    line = bytearray()
    while piece := response.read1(65536):
        *ends, rest = piece.split(b"\n")
        for end in ends:
            line += end
            if line:
                name, _, value = line.decode().partition(": ")
                block[name] = value
                line.clear()
            else:
                yield block
                block = {}
        line += rest


def _rejection(response: urllib3.BaseHTTPResponse) -> Error:
    try:
        problem = json.loads(response.read())
        error = Error(problem["code"], problem["detail"])
        error.current, error._fresh_uuid = problem.get("current"), problem.get("fresh_uuid")
    except (ValueError, KeyError, TypeError):
        error = Error("unavailable", f"status {response.status} from a server that is not kvs")
        error._is_from_proxy = True
    error._seen = response.headers.get("Kvs-Seen")
    error._is_temporary = response.status in TEMPORARY
    error._in_doubt = response.status in (500, 502, 504) and error.code != "not_seen_yet"
    return error


def _expectation(expected: Version | UUID | str | int | None) -> _Object:
    if expected is None:
        return {"absent": True}
    if isinstance(expected, (UUID, str)):
        return {"uuid": str(expected)}
    if isinstance(expected, int):
        return {"timestamp": expected}
    return {"uuid": expected.uuid, "timestamp": expected.timestamp}


def _keys(operations: Iterable[Mapping[str, Any]]) -> Sequence[str]:
    return [fields.get("key", "") for one in operations for fields in one.values()]


def _json(value: Any) -> _Body:
    return _Body(json.dumps(value, allow_nan=False).encode(), "application/json")


def _encode(value: Any, old: _Object | None = None) -> _Body:
    """A value keeps the content type of `old` if it fits."""
    old = old or {}
    is_json = not isinstance(value, bytes) and ("data" in old or not isinstance(value, str))
    kept = old.get("content_type") if is_json == ("data" in old) else None
    if is_json:
        return _Body(_json(value).data, kept or "application/json")
    if isinstance(value, str):
        return _Body(value.encode(), kept or "text/plain; charset=utf-8")
    return _Body(value, kept or "application/octet-stream")


def _decode(envelope: _Object) -> Any:
    if "data" in envelope:
        return envelope["data"]
    if "text" not in envelope:
        return base64.b64decode(envelope["data_base64"])
    is_bytes = envelope["content_type"] == "application/octet-stream"
    return envelope["text"].encode() if is_bytes else envelope["text"]


def _version(fields: _Object) -> Version:
    return Version(fields["uuid"], fields["timestamp"])


def _duration(seconds: float) -> str:
    return f"{round(seconds * 1000)}ms"


def _uuid7() -> str:
    """The date in this kind of uuid lets the voters refuse a retry that they have forgotten."""
    random = str(uuid4())
    date = f"{time.time_ns() // 1_000_000:012x}"
    return f"{date[:8]}-{date[8:]}-7{random[15:]}"
