"""The calls that make requests. `AsyncClient` inherits them, and `Client` blocks on them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any
from urllib.parse import quote

from .batch import Result, run_batch
from .complete import Completeness, ask_complete
from .error import Error, ignoring
from .nodes import Nodes
from .reports import ABSENT, UNKNOWN, Marker, Report
from .retry import Kind, Reply, Request, send
from .txn import Steps, run_txn
from .value import (
    Body,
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
    time_text,
    version_of,
)


class Calls:
    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    async def get(self, key: str, default: Any = None, *, at: datetime | str | None = None) -> Any:
        """Returns the value of `key`, or `default` if it has none. Text becomes a `str`, JSON is
        parsed, and anything else becomes `bytes`.

        `at` returns the value of that time instead, or fails with `past_unknown`. It is a datetime,
        a time in RFC 3339, or a duration ago such as "2h". A datetime without a time zone is in
        local time. Strong keys have no past.
        """
        found = await self._read(key, at=at)
        return decode(found) if found else default

    async def read(self, key: str) -> Entry | None:
        """Returns the value of `key` with its version and its expiry, or None if it has no value."""
        found = await self._read(key)
        return entry_of(found) if found else None

    async def put(self, key: str, value: Any, ttl: float | None = None) -> Version | None:
        """Stores a value, which expires after `ttl` seconds if that is given. Returns the new
        version, or None if the write succeeded but its first response was lost.
        """
        path = f"/kv/{quote(key)}" + ("" if ttl is None else f"?ttl={duration(ttl)}")
        request = Request("PUT", path, Kind.WRITE, is_strong(key), encode(value))
        return await self._write(key, request)

    async def delete(self, key: str) -> None:
        """Deletes `key` if it exists."""
        with ignoring("key_not_found"):
            await self._write(key, self._request("DELETE", "kv", key, "", Kind.WRITE))

    async def delete_prefix(self, prefix: str) -> int:
        """Deletes the keys under `prefix`, which must be neither empty nor under `strong/`. Returns
        how many there were, without those of an attempt whose response was lost.

        This is not atomic: after an error, some of the keys may be deleted.
        """
        request = Request("DELETE", f"/scan/{quote(prefix)}", Kind.WRITE, False, needs_uuid=False)
        request.seen = self._nodes.seen.under(prefix)
        return int((await self._send_write(prefix, request)).body["deleted"])

    async def delete_if(self, key: str, expected: Expected) -> Swap:
        """Deletes `key` if it has the expected version, uuid or timestamp. If it does not, the
        result is falsy and has the current value. That is not an error.
        """
        with ignoring("key_not_found"):
            return await self._try_swap(key, expected, {"delete": True})
        return Swap(True)

    async def cas(
        self, key: str, expected: Expected, value: Any, ttl: float | None = None
    ) -> Swap:
        """Stores a value if `key` has the expected version, uuid or timestamp. Pass None to expect
        that the key does not exist. The value expires after `ttl` seconds if that is given.

        If the key is not as expected, the result is falsy and has the current value. That is not an
        error.
        """
        return await self._try_swap(key, expected, encode(value).fields(duration(ttl)))

    async def increment(self, key: str, by: int = 1, ttl: float | None = None) -> int:
        """Adds `by` to a JSON integer, and returns the sum. An existing key keeps its expiry. A
        missing key counts from zero, and expires after `ttl` seconds.

        Fails with `not_json` or `patch_failed` if the value is not an integer.
        """
        count = await self.patch(key, [{"op": "increment", "path": "", "by": by}], ttl)
        if not isinstance(count, int):
            raise Error("outcome_unknown", "the increment has counted, but the sum was lost")
        return count

    async def patch(self, key: str, patch: Object | Steps, ttl: float | None = None) -> Any:
        """Edits a JSON value with a dict of fields to set (None removes a field), or with a list of
        JSON Patch operations. An existing key keeps its expiry. A missing key starts as an empty
        dict, and expires after `ttl` seconds.

        Returns the new value, or None if it exceeds 64 KiB or the first response was lost. Fails
        with `not_json` if the value is not JSON, with `patch_failed` if an operation does not fit
        the value, and with `precondition_failed` if a `test` operation fails.
        """
        # A node would apply a TTL to an existing key too, so only a creating request has one.
        exists, lifetime = True, duration(ttl)
        while True:
            query = "" if exists else f"?ttl={lifetime}"
            request = self._request("PATCH", "kv", key, query, Kind.WRITE)
            request.body = as_patch(patch)
            if ttl is not None:
                request.headers["If-Match" if exists else "If-None-Match"] = "*"
            try:
                return (await self._send_write(key, request)).body.get("data")
            except Error as error:
                is_test = ttl is None or exists == bool(error.current)
                if error.code != "precondition_failed" or is_test:
                    raise
            exists = not exists

    async def touch(self, key: str, ttl: float | None) -> bool:
        """Makes `key` expire `ttl` seconds from now, or removes its expiry if `ttl` is None. This
        gives the key a new version. Returns whether the key exists.
        """
        query = f"?ttl={duration(ttl) or 'none'}"
        with ignoring("key_not_found"):
            await self._write(key, self._request("POST", "touch", key, query, Kind.WRITE))
            return True
        return False

    async def history(self, key: str) -> Sequence[Revision]:
        """Returns the revisions of `key` that the node has kept, newest first."""
        request = Request("GET", f"/history/{quote(key)}", Kind.READ, is_strong(key))
        with ignoring("key_not_found"):
            reply = await send(self._nodes, request)
            return [revision_of(one) for one in reply.body["revisions"]]
        return []

    async def list(
        self,
        prefix: str,
        *,
        versions: bool = False,
        limit: int | None = None,
        local: bool = False,
        quorum: bool = False,
        after_key: str | None = None,
        at: datetime | str | None = None,
    ) -> dict[str, Any]:
        """Returns a dict of the keys under `prefix` and their values, in key order. The result is
        not a snapshot: keys can change while they are being listed. For a prefix under `strong/`,
        it asks the voters, and includes every write that was acknowledged before the call.

        - `versions` returns an `Entry` for each key, as `read` does.
        - `limit` returns only so many keys.
        - `local` reads strong keys from the node's own copy, which works offline but may be stale.
        - `quorum` insists on asking the voters, even with `local`. It fails outside `strong/`.
        - `after_key` returns only the keys after that one, such as the last of an earlier call.
        - `at` returns the keys and values of that time, as in `get`.
        """
        if limit is not None and limit < 1:
            raise ValueError("limit must be at least 1")
        seen, left = self._nodes.seen.under(prefix), limit or math.inf
        asks_voters = quorum or (is_strong(f"{prefix}/") and not local)
        path = f"/scan/{quote(prefix)}?values=true"
        if at is not None:
            path += f"&at={quote(time_text(at))}"
        if asks_voters or at is None:
            path += f"&consistency={'quorum' if asks_voters else 'local'}"
        values: Object = {}
        start = f"&after_key={quote(after_key)}" if after_key else ""
        while True:
            query = f"&limit={min(left, 1000)}{start}"
            request = Request("GET", path + query, Kind.READ, asks_voters, seen=seen)
            page = (await send(self._nodes, request)).body
            for item in page["items"]:
                values[item["key"]] = entry_of(item) if versions else decode(item)
            left -= len(page["items"])
            if "next" not in page or left <= 0:
                return values
            start = f"&after={quote(page['next'])}"

    async def txn(
        self, compare: Steps = (), success: Steps = (), failure: Steps = ()
    ) -> dict[str, Any]:
        """Runs a transaction as `kvs txn --help` describes it, and returns a dict with `succeeded`
        and `results`. The transaction never runs twice, even if the client retries the request.

        A comparison's `expected` can also be anything that `cas` accepts, such as `entry.version`.
        """
        return await run_txn(self._nodes, compare, success, failure)

    async def batch(self, operations: Steps) -> Sequence[Result]:
        """Sends many gets, or many puts and deletes, of local keys in one request. They are written
        as in `txn`, and a write may have an `expected` beside it. This is not a transaction: each
        operation succeeds or fails by itself. A retry never writes twice.

        Returns a result for each operation: an `Entry` for a get, the new `Version` for a write,
        None for a missing key, or an `Error`, which is not raised. Fails with `too_many_operations`
        beyond the node's limit, which is 2,048 by default.
        """
        return await run_batch(self._nodes, operations)

    async def append(self, prefix: str, value: Any) -> str | None:
        """Adds an entry to the log under `prefix`, once, even if the client retries the request.
        Returns the entry's id, which is the key that the node has chosen, or None if the append
        succeeded but its first response was lost.
        """
        request = Request("POST", f"/log/{quote(prefix)}", Kind.WRITE, False, encode(value))
        reply = await send(self._nodes, request)
        key: str | None = reply.body.get("key")
        if key:
            self._nodes.seen.remember([key], reply.seen, reply.node)
        return key

    async def complete(
        self, prefix: str, until: datetime | str | None = None, wait: float | None = None
    ) -> Completeness:
        """Says whether the client's member has all that the sites wrote under `prefix` before
        `until`, and waits up to `wait` seconds for that. If a site is behind, the result is falsy
        and names the site. That is not an error.

        `until` is a datetime, a time in RFC 3339, or a duration ago such as "2h". The default is
        now. A datetime without a time zone is in local time.
        """
        return await ask_complete(self._nodes, prefix, until, wait or 0)

    async def dismiss(self, report: Report) -> bool:
        """Removes a report, and leaves its key as it is. Returns whether the report was there."""
        # Like a read, this can be repeated on any member.
        request = Request("DELETE", report._path("superseded"), Kind.READ, False)
        return bool((await send(self._nodes, request)).body["deleted"])

    async def merge(self, base: Any, ours: Any, theirs: Any) -> Any:
        """Returns the JSON value `ours` with the changes that `theirs` has made to `base`. Pass
        `ABSENT` as the base if each side created its value.

        Fails with `merge_conflict` if both have changed a field, and the error's `fields` names
        those. Fails with `not_mergeable` if a value is `UNKNOWN` or `bytes`, or if only one side is
        `ABSENT`.
        """
        if ours is ABSENT and theirs is ABSENT:
            return ABSENT
        sides = {"ours": ours, "theirs": theirs, **({} if base is ABSENT else {"base": base})}
        for name, side in sides.items():
            if isinstance(side, (Marker, bytes)):
                what = "unknown" if side is UNKNOWN else "deleted" if side is ABSENT else "not JSON"
                raise Error("not_mergeable", f"`{name}` is {what}")
        # One by one, so that the node refuses what is nested too deeply, with an `Error`.
        parts = [b'"%b":%b' % (name.encode(), as_json(side).data) for name, side in sides.items()]
        body = Body(b"{%b}" % b",".join(parts), "application/json")
        request = Request("POST", "/merge", Kind.READ, False, body, is_any_json=True)
        return (await send(self._nodes, request)).body

    async def wait_for_copies(self, key: str, copies: int = 2, wait: float = 5) -> int:
        """Waits until `copies` nodes have this client's last write of `key` on disk, or a later write
        of the key, and returns how many do. After a transaction, name any key that it has written to
        wait for all of its writes. The client asks the node that accepted the write, once.

        Fails with `too_few_copies` after `wait` seconds, and with `bad_request` if the cluster has
        fewer nodes. Raises a ValueError if the key is strong, or not among the last 10,000 that this
        client has written. Whatever the error, the write stands and keeps replicating.
        """
        last = self._nodes.seen.last(key)
        if not last:
            raise ValueError(f"{key} is not a local key that this client has written lately")
        token, node = last
        path = f"/copies?min={copies}&wait={round(wait * 1000)}ms"
        endpoint, timeout = self._nodes.endpoint(node), wait + self._nodes.timeout
        body, _ = await endpoint.fetch("GET", path, timeout, {"Kvs-Seen": token})
        return int(body["copies"])

    async def is_connected(self) -> bool:
        """Whether the node that serves this client's local keys is connected to another member (or
        to a hub, if the node is a site). This is false if no node answers.
        """
        return await self._nodes.is_connected(self._nodes.starting_at(self._nodes.current()))

    def _request(self, method: str, route: str, key: str, query: str, kind: Kind) -> Request:
        """Begins a request for which the node must have this client's last write of `key`."""
        path = f"/{route}/{quote(key)}{query}"
        return Request(method, path, kind, is_strong(key), seen=self._nodes.seen.of([key]))

    async def _read(
        self,
        key: str,
        parse_float: Callable[[str], float] | None = None,
        retry_for: float | None = None,
        at: datetime | str | None = None,
    ) -> Object | None:
        request = self._request("GET", "kv", key, "?format=envelope", Kind.READ)
        if at is not None:
            request.path += f"&at={quote(time_text(at))}"
        request.parse_float, request.retry_for = parse_float, retry_for
        with ignoring("key_not_found"):
            return (await send(self._nodes, request)).body
        return None

    async def _write(self, key: str, request: Request) -> Version | None:
        reply = await self._send_write(key, request)
        return version_of(reply.body) if reply.body else None

    async def _send_write(self, key: str, request: Request) -> Reply:
        reply = await send(self._nodes, request)
        self._nodes.seen.remember([key], reply.seen, reply.node)
        return reply

    async def _swap(
        self, key: str, expected: Expected, change: Object, query: str
    ) -> Version | None:
        request = self._request("POST", "cas", key, query, Kind.WRITE)
        request.body = as_json({"expected": expectation(expected), **change})
        return await self._write(key, request)

    async def _try_swap(self, key: str, expected: Expected, change: Object) -> Swap:
        try:
            return Swap(True, await self._swap(key, expected, change, ""))
        except Error as error:
            if error.code != "precondition_failed":
                raise
            current = error.current
        # A large value is omitted. If the token may not read it, so is its size.
        if current and current.get("omitted") and "size" in current:
            current = await self._read(key)
        return Swap(False, version_of(current), decode(current)) if current else Swap(False)
