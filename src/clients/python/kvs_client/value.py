"""Values, their versions, and what calls return about them."""

from __future__ import annotations

import base64
import json
import re
from dataclasses import dataclass
from datetime import datetime, timezone
from decimal import Decimal
from typing import Any, NamedTuple, Union
from uuid import UUID

DEPTH_MAX = 128  # a node would return deeper JSON as text

Object = dict[str, Any]


class Version(NamedTuple):
    """Identifies one write of a key. The timestamp is in microseconds since 1970."""

    uuid: str
    timestamp: int


# A version, its uuid, its timestamp, or None for a key that does not exist.
Expected = Union[Version, UUID, str, int, None]


class Entry(NamedTuple):
    """`expires_at` is None if the value never expires."""

    value: Any
    version: Version
    expires_at: datetime | None


@dataclass(frozen=True)
class Revision:
    """One write in a key's history. `value` is None if the write has `deleted` the key, or if the
    value is `omitted` because it exceeds 64 KiB or is no longer stored.
    """

    value: Any
    version: Version
    deleted: bool
    omitted: bool


@dataclass(frozen=True)
class Swap:
    """The result of `cas` or `delete_if`. A `Swap` is truthy if the key was as expected.

    In that case `version` is the new version, or None if the write succeeded but its first response
    was lost. Otherwise `value` and `version` are the current ones, or None if the key does not
    exist. `value` is also None if the token may not read it.
    """

    swapped: bool
    version: Version | None = None
    value: Any = None

    def __bool__(self) -> bool:
        return self.swapped


class Body(NamedTuple):
    data: bytes
    type: str

    def fields(self, ttl: str | None) -> Object:
        """Describes a write of this value for a swap."""
        content = {"data_base64": base64.b64encode(self.data).decode(), "content_type": self.type}
        return {**content, "ttl": ttl} if ttl else content


def as_json(value: Any) -> Body:
    _check_structure(value, 0)
    # Without escapes, half of a surrogate pair fails here. A node would not take it for JSON.
    return Body(json.dumps(value, allow_nan=False, ensure_ascii=False).encode(), "application/json")


def as_patch(patch: Any) -> Body:
    if not isinstance(patch, (dict, list)):
        raise TypeError("a patch is a dict of fields to set, or a list of operations")
    form = "merge" if isinstance(patch, dict) else "json"
    return Body(as_json(patch).data, f"application/{form}-patch+json")


def _check_structure(value: Any, depth: int) -> None:
    if isinstance(value, dict):
        if not all(isinstance(name, str) for name in value):
            raise TypeError("JSON would turn the keys of this dict into strings; use strings")
        value = [*value.values()]
    if isinstance(value, (list, tuple)):
        if depth == DEPTH_MAX:
            raise ValueError(f"JSON may be nested at most {DEPTH_MAX} levels deep")
        for item in value:
            _check_structure(item, depth + 1)


def exact_float(text: str) -> float:
    """Parses a number that is going to be written back."""
    if Decimal(repr(float(text))) != Decimal(text):
        raise ValueError(f"an update would round the number {text}; store it as a string")
    return float(text)


def encode(value: Any, old: Object | None = None) -> Body:
    """A value keeps the content type of `old` if it fits."""
    old = old or {}
    is_json = not isinstance(value, bytes) and ("data" in old or not isinstance(value, str))
    kept = old.get("content_type") if is_json == ("data" in old) else None
    if is_json:
        return Body(as_json(value).data, kept or "application/json")
    if isinstance(value, str):
        return Body(value.encode(), kept or "text/plain; charset=utf-8")
    return Body(value, kept or "application/octet-stream")


def decode(envelope: Object) -> Any:
    """Returns None if the envelope has no value."""
    if "data_base64" in envelope:
        return base64.b64decode(envelope["data_base64"])
    if "text" not in envelope:
        return envelope.get("data")
    is_bytes = envelope["content_type"] == "application/octet-stream"
    return envelope["text"].encode() if is_bytes else envelope["text"]


def version_of(fields: Object) -> Version:
    return Version(fields["uuid"], fields["timestamp"])


def entry_of(envelope: Object) -> Entry:
    end = envelope["expires_at"]
    return Entry(decode(envelope), version_of(envelope), time_of(end) if end else None)


def revision_of(fields: Object) -> Revision:
    return Revision(decode(fields), version_of(fields), fields["deleted"], "omitted" in fields)


def expectation(expected: Expected) -> Object:
    if expected is None:
        return {"absent": True}
    if isinstance(expected, (UUID, str)):
        return {"uuid": str(expected)}
    if isinstance(expected, int):
        return {"timestamp": expected}
    if isinstance(expected, Version):
        return {"uuid": expected.uuid, "timestamp": expected.timestamp}
    raise TypeError("expect a version such as entry.version, a uuid, a timestamp, or None")


def duration(seconds: float | None) -> str | None:
    if seconds is not None and not seconds >= 0.001:
        raise ValueError("a ttl must be at least a millisecond; for no expiry, pass None")
    return None if seconds is None else f"{round(seconds * 1000)}ms"


def time_of(text: str) -> datetime:
    # Before Python 3.11, a fraction must have three or six digits.
    text = re.sub(r"\.\d+", lambda fraction: fraction[0].ljust(7, "0")[:7], text)
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


def time_text(time: datetime | str) -> str:
    return time.astimezone(timezone.utc).isoformat() if isinstance(time, datetime) else time


def is_strong(key: str) -> bool:
    return key.startswith("strong/")
