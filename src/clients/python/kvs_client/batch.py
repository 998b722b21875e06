"""Batches: many independent reads or writes in one request."""

from __future__ import annotations

from typing import Union

from .error import Error
from .nodes import Nodes
from .retry import Kind, Request, send
from .txn import Steps, with_expectation
from .value import Entry, Object, Version, as_json, entry_of, version_of

Result = Union[Entry, Version, Error, None]


async def run_batch(nodes: Nodes, operations: Steps) -> list[Result]:
    operations = [*map(with_expectation, operations)]
    verbs = ("get", "put", "delete")
    keys = [one[verb].get("key", "") for one in operations for verb in verbs if verb in one]
    kind = Kind.READ if all("get" in one for one in operations) else Kind.WRITE
    body = as_json({"operations": operations})
    reply = await send(nodes, Request("POST", "/batch", kind, False, body, nodes.seen.of(keys)))
    results = [*map(_result, reply.body["results"])]
    written = [key for key, result in zip(keys, results) if isinstance(result, Version)]
    nodes.seen.remember(written, reply.seen, reply.node)
    return results


def _result(result: Object) -> Result:
    [(verb, fields)] = result.items()
    if verb != "error":
        return entry_of(fields) if verb == "get" else version_of(fields)
    if fields["code"] == "key_not_found":
        return None
    error = Error(fields["code"], fields["detail"])
    error.current = fields.get("current")
    return error
