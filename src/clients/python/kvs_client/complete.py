"""Asks a member whether it has all that the sites wrote before some time."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Literal
from urllib.parse import quote, urlencode

from .nodes import Nodes
from .retry import Kind, Request, send
from .value import Object, time_of, time_text

WAIT_MAX = 30  # of one request


@dataclass(frozen=True)
class SiteBehind:
    """The member has all of this site's writes from before `complete_until`. `unsent` is how many
    unsent writes the site last reported. `may_have_lost` says that its disk was replaced or
    damaged, and that nobody has accepted the loss yet.
    """

    name: str
    state: Literal["connected", "away", "never"]
    complete_until: datetime | None
    unsent: int | None
    may_have_lost: bool


@dataclass(frozen=True)
class Completeness:
    """Truthy if no site is `behind`. `sites` counts the sites that may write under the prefix."""

    complete: bool
    until: datetime
    sites: int
    behind: Sequence[SiteBehind]

    def __bool__(self) -> bool:
        return self.complete


async def ask_complete(
    nodes: Nodes, prefix: str, until: datetime | str | None, wait: float
) -> Completeness:
    if not wait >= 0:
        raise ValueError("wait must be at least zero")
    deadline = time.monotonic() + wait
    while True:
        span = min(wait, WAIT_MAX)
        query = {"wait": f"{math.ceil(span * 1000)}ms"} if span else {}
        if until is not None:
            query["until"] = time_text(until)
        path = f"/complete/{quote(prefix)}?{urlencode(query)}"
        request = Request("GET", path, Kind.READ, False, skips_queue=True)
        request.timeout, request.retry_for = nodes.timeout + span, nodes.retry_for + span
        found = (await send(nodes, request)).body
        # "Now" and "2h" must not move on while this waits.
        until, wait = found["until"], deadline - time.monotonic()
        if found["complete"] or wait <= 0:
            behind = [*map(_site, found["behind"])]
            return Completeness(found["complete"], time_of(found["until"]), found["sites"], behind)


def _site(fields: Object) -> SiteBehind:
    until = fields["complete_until"] and time_of(fields["complete_until"])
    return SiteBehind(
        fields["name"], fields["state"], until, fields["unsent"], fields["may_have_lost"]
    )
