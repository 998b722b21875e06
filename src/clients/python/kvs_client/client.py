"""The calls of a `Client`."""

from __future__ import annotations

import copy
import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar
from urllib.parse import quote

from .error import Error, ignoring
from .lock import Lock
from .mirror import Mirror
from .nodes import Nodes
from .options import Token, parse_urls
from .retry import Kind, Request, send
from .txn import Steps, run_txn
from .value import (
    Entry,
    Expected,
    Object,
    Revision,
    Swap,
    Version,
    as_json,
    decode,
    duration,
    encode,
    entry_of,
    exact_float,
    expectation,
    is_strong,
    revision_of,
    version_of,
)
from .watch import Watch

_T = TypeVar("_T")


class Client:
    """Uses the first working node in its list. Threads and forked processes can share a client.

    Keep counters, locks and unique names that several processes share under `strong/`. Other keys
    are local: each node decides their swaps alone, so two nodes can both accept a swap of the same
    version.

    - `url` lists the nodes, separated by commas. The default is KVS_URL.
    - `token` defaults to KVS_TOKEN. Without one, `token_file` or KVS_TOKEN_FILE is read again for
      each request.
    - `ca` is a PEM file with the CAs to trust. The default is KVS_CA, or else the system's trust
      store.
    - `timeout` is how long a node may be silent before it counts as failed. A node can take 5
      seconds to find that it cannot reach a majority of the voters. An upload gets another second
      for every 10 kB.
    - `retry_for` is how long a call keeps retrying. Zero allows one attempt.
    """

    def __init__(
        self,
        url: str | None = None,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        token_file: str | os.PathLike[str] | None = None,
        *,
        timeout: float = 7,
        retry_for: float = 20,
    ) -> None:
        ca = ca or os.environ.get("KVS_CA") or None
        self._nodes = Nodes(parse_urls(url), Token(token, token_file), ca, timeout, retry_for)

    def get(self, key: str, default: Any = None) -> Any:
        """Returns the value of `key`, or `default` if it has none."""
        found = self._read(key)
        return decode(found) if found else default

    def read(self, key: str) -> Entry | None:
        """Returns the value of `key` with its version and its expiry, or None if it has no value."""
        found = self._read(key)
        return entry_of(found) if found else None

    def put(self, key: str, value: Any, ttl: float | None = None) -> Version | None:
        """Stores a value, which expires after `ttl` seconds if that is given. Returns the new
        version, or None if the write succeeded but its first response was lost.
        """
        path = f"/kv/{quote(key)}" + ("" if ttl is None else f"?ttl={duration(ttl)}")
        return self._write(key, Request("PUT", path, Kind.WRITE, is_strong(key), encode(value)))

    def delete(self, key: str) -> None:
        """Deletes `key` if it exists."""
        with ignoring("key_not_found"):
            self._write(key, self._request("DELETE", "kv", key, "", Kind.WRITE))

    def delete_if(self, key: str, expected: Expected) -> Swap:
        """Deletes `key` if it has the expected version, uuid or timestamp."""
        with ignoring("key_not_found"):
            return self._try_swap(key, expected, {"delete": True})
        return Swap(True)

    def cas(self, key: str, expected: Expected, value: Any, ttl: float | None = None) -> Swap:
        """Stores a value if `key` has the expected version, uuid or timestamp. Pass None to expect
        that the key does not exist.
        """
        return self._try_swap(key, expected, encode(value).fields(duration(ttl)))

    def update(
        self, key: str, change: Callable[[Any], _T], default: Any = None, ttl: float | None = None
    ) -> _T:
        """Replaces the value with `change(value)`, and returns the new value. An existing key keeps
        its expiry. A missing key gets `change(default)`, and expires after `ttl` seconds.

        `change` runs again if another client writes first, but only one result is stored. If the
        value has a number that a float would round, this raises a ValueError.
        """
        while True:
            old = self._read(key, exact_float)
            value = change(decode(old) if old else copy.deepcopy(default))
            fields = encode(value, old).fields("keep" if old else duration(ttl))
            with ignoring("precondition_failed"):
                self._swap(key, version_of(old) if old else None, fields, "?queue=true")
                return value

    def touch(self, key: str, ttl: float | None) -> bool:
        """Makes `key` expire `ttl` seconds from now, or removes its expiry if `ttl` is None. This
        gives the key a new version. Returns whether the key exists.
        """
        query = f"?ttl={duration(ttl) or 'none'}"
        with ignoring("key_not_found"):
            self._write(key, self._request("POST", "touch", key, query, Kind.CONDITIONAL))
            return True
        return False

    def history(self, key: str) -> Sequence[Revision]:
        """Returns the revisions of `key` that the node has kept, newest first."""
        request = Request("GET", f"/history/{quote(key)}", Kind.READ, is_strong(key))
        with ignoring("key_not_found"):
            return [revision_of(one) for one in send(self._nodes, request).body["revisions"]]
        return []

    def list(self, prefix: str) -> dict[str, Any]:
        """Returns a dict of the keys under `prefix` and their values. The result is not a snapshot:
        keys can change while they are being listed.
        """
        seen = self._nodes.seen.under(prefix)
        values: Object = {}
        page: Object = {"next": ""}
        while "next" in page:
            path = f"/scan/{quote(prefix)}?values=true&limit=1000&after={quote(page['next'])}"
            request = Request("GET", path, Kind.READ, is_strong(f"{prefix}/"), seen=seen)
            page = send(self._nodes, request).body
            values.update((item["key"], decode(item)) for item in page["items"])
        return values

    def txn(self, compare: Steps = (), success: Steps = (), failure: Steps = ()) -> dict[str, Any]:
        """Runs a transaction as `kvs txn --help` describes it, and returns a dict with `succeeded`
        and `results`. The transaction never runs twice, even if the client retries the request.
        """
        return run_txn(self._nodes, compare, success, failure)

    def watch(self, prefix: str) -> Watch:
        """Returns the changes that are made to `prefix`, and to the keys under it, from now on.
        Close the watch when you are done, or use it in a `with` block.
        """
        return Watch(self._nodes, prefix)

    def mirror(self, prefix: str, on_change: Callable[[Mirror], object] | None = None) -> Mirror:
        """Returns a complete copy of `prefix` and the keys under it, which a thread keeps current.

        That thread calls `on_change(mirror)` once the copy is complete, and after each change. A
        transaction that was committed on the mirror's node appears in the copy all at once. A
        forked process gets its own thread, which also calls `on_change`.
        """
        return Mirror(self._nodes, prefix, on_change)

    @contextmanager
    def lock(
        self,
        key: str,
        ttl: float = 15,
        *,
        timeout: float | None = None,
        cancel: threading.Event | None = None,
    ) -> Iterator[Lock]:
        """Waits for the lock `key`, and holds it during a `with` block. If this process dies, the
        lock is free after `ttl` seconds. The block raises `lock_lost` if the lock was lost.

        The wait continues through outages. It fails with `lock_timeout` after `timeout` seconds,
        and with `cancelled` once `cancel` is set. With a timeout of zero, the client tries to take
        the lock once, and fails like any other call if no majority of the voters is available.

        A forked process neither holds nor releases its parent's lock.
        """
        timeout = math.inf if timeout is None else max(timeout, 0)
        with Lock(self._nodes, key, ttl)._holding(timeout, cancel or threading.Event()) as lock:
            yield lock

    def is_connected(self) -> bool:
        """Whether the node that serves this client's local keys is connected to another member (or
        to a hub, if the node is a site). This is false if no node answers.
        """
        return self._nodes.is_connected(self._nodes.starting_at(self._nodes.current()))

    def _request(self, method: str, route: str, key: str, query: str, kind: Kind) -> Request:
        """Begins a request for which the node must have this client's last write of `key`."""
        path = f"/{route}/{quote(key)}{query}"
        return Request(method, path, kind, is_strong(key), seen=self._nodes.seen.of([key]))

    def _read(self, key: str, parse_float: Callable[[str], float] | None = None) -> Object | None:
        request = self._request("GET", "kv", key, "?format=envelope", Kind.READ)
        request.parse_float = parse_float
        with ignoring("key_not_found"):
            return send(self._nodes, request).body
        return None

    def _write(self, key: str, request: Request) -> Version | None:
        reply = send(self._nodes, request)
        self._nodes.seen.remember([key], reply.seen)
        return version_of(reply.body) if reply.body else None

    def _swap(self, key: str, expected: Expected, change: Object, query: str) -> Version | None:
        request = self._request("POST", "cas", key, query, Kind.CONDITIONAL)
        request.body = as_json({"expected": expectation(expected), **change})
        return self._write(key, request)

    def _try_swap(self, key: str, expected: Expected, change: Object) -> Swap:
        try:
            return Swap(True, self._swap(key, expected, change, ""))
        except Error as error:
            if error.code != "precondition_failed":
                raise
            current = error.current
        # A large value is omitted. If the token may not read it, so is its size.
        if current and current.get("omitted") and "size" in current:
            current = self._read(key)
        return Swap(False, version_of(current), decode(current)) if current else Swap(False)
