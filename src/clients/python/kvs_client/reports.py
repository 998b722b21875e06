"""Lists and follows the reports of lost writes."""

from __future__ import annotations

import copy
import math
from collections import deque
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from typing import Any, Literal
from urllib.parse import quote, urlencode

from .error import LOG, Error
from .nodes import Nodes
from .retry import Kind, Request, send
from .value import Object, Version, as_json, decode, exact_float, time_of, version_of

POLL_PAUSE = 1


class Marker(Enum):
    """Stands in for a value in a conflict, where None is JSON's null."""

    ABSENT = "the key does not exist"
    UNKNOWN = "the value is not known"


ABSENT, UNKNOWN = Marker.ABSENT, Marker.UNKNOWN


@dataclass(frozen=True)
class Report:
    """The report of a write that lost. `version` is that write's.

    `base` is the last value that both sides had. Like `lost` and `winner`, it is `ABSENT` if the
    key did not exist or was deleted. It is `UNKNOWN` if the report does not have it, or if it has a
    number that a float would round.

    The `site` or the `member` made the report at the time `at`. `lost_by` and `won_by` name the
    nodes that accepted the writes, if that is known. An `unverified` report may be forged, so do
    not store its values.
    """

    key: str
    version: Version
    base: Any
    lost: Any
    winner: Any
    causal: Literal["concurrent", "unknown", "let_go"]
    at: datetime
    site: str | None
    member: str | None
    lost_by: str | None
    won_by: str | None
    unverified: bool
    _fields: Object = field(repr=False, compare=False)

    def _path(self, route: str) -> str:
        query = {"uuid": self.version.uuid, **({"site": self.site} if self.site else {})}
        return f"/{route}/{quote(self.key)}?{urlencode(query)}"


def exact_or_nan(text: str) -> float:
    """Marks a number for `side_of`. An error would hide the other reports on the page."""
    try:
        return exact_float(text)
    except (ValueError, ArithmeticError):
        return math.nan


def side_of(envelope: Object | None) -> Any:
    """Returns a value that the caller may change, or a marker."""
    if not envelope or envelope.get("deleted"):
        return ABSENT
    try:
        as_json(envelope.get("data"))
    except ValueError:
        return UNKNOWN
    return UNKNOWN if envelope.get("omitted") else copy.deepcopy(decode(envelope))


def base_of(fields: Object) -> Any:
    return side_of(fields["base"]) if "base" in fields else UNKNOWN


class ReportReader:
    def __init__(self, nodes: Nodes, prefix: str, follow: bool) -> None:
        self._nodes, self._path, self._follow = nodes, f"/superseded/{quote(prefix)}", follow
        self._since = ""
        self._page: deque[Object] = deque()
        self._has_warned = False

    async def next(self) -> Report | None:
        """Returns None at the end."""
        while not (self._page or await self._poll()):
            if not self._follow:
                return None
            await self._nodes.driver.sleep(POLL_PAUSE)
        return _report(self._page.popleft())

    async def _poll(self) -> bool:
        """Returns whether there are more reports."""
        request = Request("GET", self._path + self._since, Kind.READ, False)
        request.parse_float = exact_or_nan
        try:
            page = (await send(self._nodes, request)).body
        except Error as error:
            if not (self._follow and self._since and self._nodes.may_pass(error)):
                raise
            return False
        if page["truncated"] and not self._has_warned:
            self._has_warned = True
            LOG.warning("kvs has more lost writes than it can list, so some reports are missing")
        self._since = f"?since={quote(page['next'])}"
        self._page.extend(page["items"])
        return bool(self._page)


def _report(fields: Object) -> Report:
    return Report(
        key=fields["key"],
        version=version_of(fields["lost"]),
        base=base_of(fields),
        lost=side_of(fields["lost"]),
        winner=side_of(fields["winner"]),
        causal=fields["causal"],
        at=time_of(fields["at"]),
        site=fields.get("site"),
        member=fields.get("member"),
        lost_by=fields.get("lost_by"),
        won_by=fields.get("won_by"),
        unverified=fields.get("unverified", False),
        _fields=fields,
    )
