"""The calls of a `Client`."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import contextmanager
from typing import Any, TypeVar
from urllib.parse import quote

from .error import Error, ignoring
from .lock import Lock
from .mirror import Mirror
from .nodes import Nodes
from .options import Token, parse_urls
from .retry import Kind, Reply, Request, send
from .txn import Steps, run_txn
from .update import Update
from .value import (
    Entry,
    Expected,
    Object,
    Revision,
    Swap,
    Version,
    as_json,
    as_patch,
    decode,
    duration,
    encode,
    entry_of,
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
    - `token` is the access token, and `token_file` a file with it, which is read again for each
      request. Pass at most one. The default is KVS_TOKEN, or else KVS_TOKEN_FILE.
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
        self._updates: dict[tuple[int, str], list[Update]] = {}  # by process and key, oldest first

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

        This client's updates of one key take turns. `change` runs again if another client writes
        first, but only one result is stored. It must not return None. If the value has a number
        that a float would round, this raises a ValueError.
        """
        with Update(self, key, default, ttl) as update:
            wait([update.turn], update.wait_max)
            while True:
                old = update.read()
                with update.changing():
                    value = change(old)
                if update.store(value):
                    return value

    def increment(self, key: str, by: int = 1, ttl: float | None = None) -> int:
        """Adds `by` to a JSON integer, and returns the sum. An existing key keeps its expiry. A
        missing key counts from zero, and expires after `ttl` seconds.
        """
        count = self.patch(key, [{"op": "increment", "path": "", "by": by}], ttl)
        if not isinstance(count, int):
            raise Error("outcome_unknown", "the increment has counted, but the sum was lost")
        return count

    def patch(self, key: str, patch: Object | Steps, ttl: float | None = None) -> Any:
        """Edits a JSON value with a dict of fields to set (None removes a field), or with a list of
        JSON Patch operations. An existing key keeps its expiry. A missing key starts as an empty
        dict, and expires after `ttl` seconds.

        Returns the new value, or None if it exceeds 64 KiB or the first response was lost.
        """
        # A node would apply a TTL to an existing key too, so only a creating request has one.
        exists, lifetime = True, duration(ttl)
        while True:
            query = "" if exists else f"?ttl={lifetime}"
            request = self._request("PATCH", "kv", key, query, Kind.CONDITIONAL)
            request.body = as_patch(patch)
            if ttl is not None:
                request.headers["If-Match" if exists else "If-None-Match"] = "*"
            try:
                return self._send_write(key, request).body.get("data")
            except Error as error:
                is_test = ttl is None or exists == bool(error.current)
                if error.code != "precondition_failed" or is_test:
                    raise
            exists = not exists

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

    def list(
        self, prefix: str, *, versions: bool = False, limit: int | None = None, quorum: bool = False
    ) -> dict[str, Any]:
        """Returns a dict of the keys under `prefix` and their values, in key order. The result is
        not a snapshot: keys can change while they are being listed.

        - `versions` returns an `Entry` for each key, as `read` does.
        - `limit` returns only so many keys.
        - `quorum` asks the voters instead of the node's own copy, so that the result includes every
          acknowledged write. The prefix must be under `strong/`.
        """
        if limit is not None and limit < 1:
            raise ValueError("limit must be at least 1")
        seen, left = self._nodes.seen.under(prefix), limit or math.inf
        path = f"/scan/{quote(prefix)}?values=true" + ("&consistency=quorum" if quorum else "")
        values: Object = {}
        page: Object = {"next": ""}
        while "next" in page and left > 0:
            query = f"&limit={min(left, 1000)}&after={quote(page['next'])}"
            request = Request("GET", path + query, Kind.READ, is_strong(f"{prefix}/"), seen=seen)
            page = send(self._nodes, request).body
            for item in page["items"]:
                values[item["key"]] = entry_of(item) if versions else decode(item)
            left -= len(page["items"])
        return values

    def txn(self, compare: Steps = (), success: Steps = (), failure: Steps = ()) -> dict[str, Any]:
        """Runs a transaction as `kvs txn --help` describes it, and returns a dict with `succeeded`
        and `results`. The transaction never runs twice, even if the client retries the request.

        A comparison's `expected` can also be anything that `cas` accepts, such as `entry.version`.
        """
        return run_txn(self._nodes, compare, success, failure)

    def watch(self, prefix: str, *, changes_only: bool = False) -> Watch:
        """Yields the current values of `prefix` and the keys under it, then "ready", and then each
        change. Close the watch when you are done, or use it in a `with` block.

        `changes_only` leaves out the current values, so the watch can miss changes: see `Change`.
        """
        return Watch(self._nodes, prefix, changes_only)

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

    def _read(
        self,
        key: str,
        parse_float: Callable[[str], float] | None = None,
        retry_for: float | None = None,
    ) -> Object | None:
        request = self._request("GET", "kv", key, "?format=envelope", Kind.READ)
        request.parse_float, request.retry_for = parse_float, retry_for
        with ignoring("key_not_found"):
            return send(self._nodes, request).body
        return None

    def _write(self, key: str, request: Request) -> Version | None:
        reply = self._send_write(key, request)
        return version_of(reply.body) if reply.body else None

    def _send_write(self, key: str, request: Request) -> Reply:
        reply = send(self._nodes, request)
        self._nodes.seen.remember([key], reply.seen)
        return reply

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
