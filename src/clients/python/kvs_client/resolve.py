"""The steps of a `resolve`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from .calls import Calls
from .error import LOG, Error, ignoring
from .reports import ABSENT, UNKNOWN, Report, ReportReader, base_of, exact_or_nan, side_of
from .retry import Kind, Request
from .value import Object, as_json, duration, encode, expectation, time_of, version_of

Decide = Callable[[Any, Any, Any], Awaitable[Any]]

# These concern one conflict, which must not keep a resolver from the others.
UNRESOLVABLE = (
    "merge_conflict",
    "not_mergeable",
    "bad_json",
    "value_too_large",
    "body_too_large",
    "not_seen_yet",
)


async def resolve_all(client: Calls, prefix: str, decide: Decide, follow: bool) -> int:
    reader, count = ReportReader(client._nodes, prefix, follow), 0
    while report := await reader.next():
        count += await resolve_one(client, report, decide)
    return count


async def resolve_one(client: Calls, report: Report, decide: Decide) -> bool:
    if report.unverified or report.causal == "let_go":
        return False
    try:
        while (is_resolved := await _attempt(client, report, decide)) is None:
            pass
        return is_resolved
    except Error as error:
        if error.code in UNRESOLVABLE:
            why = f"both sides have changed {error.fields}" if error.fields else error
            LOG.warning("the conflict over %r is not resolved: %s", report.key, why)
        elif error.code != "report_not_found":
            raise
        return False


async def _attempt(client: Calls, report: Report, decide: Decide) -> bool | None:
    """Returns None if another write came first."""
    old, lost_write = await client._read(report.key, exact_or_nan), report._fields["lost"]
    lost, current = side_of(lost_write), side_of(old)
    if lost is UNKNOWN or current is UNKNOWN:
        raise Error("not_mergeable", "a value is not stored, or a float would round its numbers")
    value = await decide(base_of(report._fields), lost, current)
    if value is UNKNOWN:
        return False
    if value is None and lost is not None and current is not None:
        raise TypeError("the function must return the new value, ABSENT or UNKNOWN")
    change: Object = {"delete": True}
    if value is not ABSENT:
        body = encode(value, old if old and value is not lost else lost_write)
        change = body.fields("keep" if old else _ttl_of(lost_write))
    swap = as_json({"expected": expectation(version_of(old) if old else None), **change})
    request = Request("POST", report._path("resolve"), Kind.WRITE, False, swap)
    request.seen = client._nodes.seen.of([report.key])
    with ignoring("precondition_failed"):
        await client._send_write(report.key, request)
        return True
    return None


def _ttl_of(write: Object) -> str | None:
    if not write.get("expires_at"):
        return None
    return duration(max(time_of(write["expires_at"]).timestamp() - write["timestamp"] / 1e6, 0.001))
