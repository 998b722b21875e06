"""Decides on which nodes a request may be retried, and whether a failed write may have taken
effect."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import count
from typing import NamedTuple
from uuid import uuid4

from .error import Error
from .nodes import Nodes
from .seen import Tokens, header
from .value import Body, Object

PAUSE = 0.1
# Buffers hide the progress of an upload, so a body gets the time that it needs at this rate.
UPLOAD_BYTES_PER_SECOND = 10_000
# The voters give every attempt of a strong write the same one of these answers.
FINAL = ("precondition_failed", "patch_failed", "not_json")
# After one of these answers, no earlier attempt had an effect that is still wanted.
GONE = ("key_not_found", "report_not_found")


class Kind(Enum):
    READ = auto()
    WRITE = auto()  # if its key is local, only the node that got it knows whether it has run


@dataclass
class Request:
    method: str
    path: str
    kind: Kind
    is_strong: bool
    body: Body | None = None
    seen: Tokens = field(default_factory=dict)  # the writes that the node must have
    headers: dict[str, str] = field(default_factory=dict)
    parse_float: Callable[[str], float] | None = None
    is_any_json: bool = False  # whether the response may be something else than an object
    needs_uuid: bool = True  # if it is a write
    skips_queue: bool = False
    # These two replace the client's settings.
    timeout: float | None = None
    retry_for: float | None = None


class Reply(NamedTuple):
    body: Object  # empty if an earlier attempt has stored the write
    seen: str | None
    node: int  # the node that has answered
    in_doubt: bool  # whether an earlier attempt may have taken effect


async def send(nodes: Nodes, request: Request) -> Reply:
    """Repeats a request until a node answers, as far as that is safe."""
    kind, is_strong = request.kind, request.is_strong
    retry_for = nodes.retry_for if request.retry_for is None else request.retry_for
    began, node, uuid, in_doubt, is_redated = time.monotonic(), 0, "", False, False
    for attempts in count():
        if lane := None if request.skips_queue else nodes.driver.lane(is_strong, in_doubt):
            try:
                began = await lane.enter(began, retry_for, nodes.timeout)
            except Error as failure:
                error = failure
                break
        try:
            if not attempts:  # neither of these may grow stale in the queue
                node = nodes.current(is_strong)
                uuid = uuid7() if kind is Kind.WRITE and request.needs_uuid else ""
            reply = await _attempt(nodes, node, request, uuid, in_doubt)
            if lane:
                lane.report(None)
            return reply
        except Error as failure:
            error = failure
            if lane:
                lane.report(error)
        except BaseException:
            # Otherwise a caller that interrupts slow calls would never leave a frozen node.
            nodes.suspect(node, is_strong)
            raise
        finally:
            if lane:
                lane.leave()
        if error.code == "already_stored":
            return Reply({}, error._seen, node, True)
        is_over = time.monotonic() - began >= retry_for
        if error._fresh_uuid and not in_doubt and not (is_over and is_redated):
            uuid, is_redated = error._fresh_uuid, True
            continue
        in_doubt |= kind is not Kind.READ and error._in_doubt
        if not error._is_temporary:
            break
        if in_doubt and not is_strong:
            (nodes.leave if is_over else nodes.suspect)(node, False)
            # A proxy that has lost its node would send the retry to another.
            if error.code == "unavailable" and error._status:
                break
        elif not error._is_busy():
            # A node that lacks one of our writes is still right for the other keys.
            if error.code != "not_seen_yet":
                nodes.leave(node, is_strong)
            node = nodes.after(node)
        if is_over:
            break
        await nodes.driver.sleep(PAUSE)
    is_settled = error.code in GONE or (is_strong and error.code in FINAL)
    if in_doubt and not is_settled:
        raise Error("outcome_unknown", f"the write may have taken effect ({error})") from error
    raise error


async def _attempt(nodes: Nodes, node: int, request: Request, uuid: str, in_doubt: bool) -> Reply:
    data, content_type = request.body or (None, "")
    timeout = request.timeout or nodes.timeout
    upload_time = len(data or b"") / UPLOAD_BYTES_PER_SECOND
    if upload_time > timeout:
        # A frozen node would otherwise look like a slow upload.
        try:
            await nodes.health(node, timeout)
        except Error as error:
            if not error._status:
                error._in_doubt = False
                raise
    headers = {
        **request.headers,
        "Content-Type": content_type,
        "Idempotency-Key": uuid,
        "Kvs-Retry": "true" if in_doubt else "",
        "Kvs-Seen": header(request.seen),
    }
    body, seen = await nodes.endpoint(node).fetch(
        request.method,
        request.path,
        timeout + upload_time,
        headers,
        data,
        request.parse_float,
        request.is_any_json,
    )
    return Reply(body, seen, node, in_doubt)


def uuid7() -> str:
    """The date in this kind of uuid lets the voters refuse a retry that they have forgotten."""
    random = str(uuid4())
    date = f"{time.time_ns() // 1_000_000:012x}"
    return f"{date[:8]}-{date[8:]}-7{random[15:]}"
