"""Transactions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from .error import Error
from .nodes import Nodes
from .retry import Kind, Request, send
from .value import Object, as_json, expectation, is_strong

Steps = Sequence[Mapping[str, Any]]


async def run_txn(nodes: Nodes, compare: Steps, success: Steps, failure: Steps) -> Object:
    compare, operations = [*map(with_expectation, compare)], [*success, *failure]
    keys = [one.get("key", "") for one in compare] + _keys(operations)
    kind = Kind.READ if all("get" in one for one in operations) else Kind.WRITE
    body = as_json({"compare": compare, "success": success, "failure": failure})
    request = Request("POST", "/txn", kind, any(map(is_strong, keys)), body, nodes.seen.of(keys))
    reply = await send(nodes, request)
    has_succeeded = reply.body.get("succeeded")
    ran = success if has_succeeded else failure
    appended = [one for one in reply.body.get("results", ()) if "append" in one]
    written = _keys(one for one in [*ran, *appended] if "get" not in one)
    nodes.seen.remember(written, reply.seen, reply.node)
    # As with a swap, an earlier attempt may be why the comparisons have failed.
    if reply.in_doubt and not request.is_strong and not has_succeeded:
        raise Error("outcome_unknown", "an earlier attempt of the transaction may have succeeded")
    return reply.body


def with_expectation(fields: Mapping[str, Any]) -> Mapping[str, Any]:
    """Lets `expected` be anything that `cas` accepts."""
    if isinstance(fields.get("expected", {}), Mapping):
        return fields
    return {**fields, "expected": expectation(fields["expected"])}


def _keys(operations: Iterable[Mapping[str, Any]]) -> list[str]:
    """An append has no key until it has run."""
    return [fields["key"] for one in operations for fields in one.values() if "key" in fields]
