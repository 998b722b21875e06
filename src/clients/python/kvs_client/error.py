"""Why a call has failed."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

LOG = logging.getLogger("kvs_client")


class Error(Exception):
    """`code` is the node's error code, or one of these:

    - `unavailable`: no node has answered, and nothing was written.
    - `outcome_unknown`: a write may have taken effect.
    - `update_timeout`: earlier updates of the key have taken too long, and nothing was written.
    - `lock_timeout` or `cancelled`: a wait for a lock has ended without the lock.
    - `closed`: the client is closed, and nothing was written.
    - `lock_lost`: a lock was taken away, or could not be renewed in time.
    - `not_mergeable`: a value in a conflict is unknown, deleted or not JSON.

    With `past_unknown`, `earliest` is how far back the node can answer, and `keys` has up to 100
    keys whose history is too short. With `merge_conflict`, `fields` has up to 100 JSON pointers to
    what both sides have changed.
    """

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(code, detail)  # pickle passes these to the constructor
        self.code = code
        self.detail = detail
        self.current: dict[str, Any] | None = None  # the key's envelope, if a condition failed
        self.earliest: datetime | None = None
        self.keys: list[str] = []
        self.fields: list[str] = []
        self._fresh_uuid: str | None = None  # replaces a uuid that was dated by a wrong clock
        self._seen: str | None = None
        self._status: int | None = None  # None if there was no response
        self._is_temporary = False
        self._in_doubt = False  # whether this attempt may have taken effect

    def __str__(self) -> str:
        return f"{self.code}: {self.detail}"

    def _is_busy(self) -> bool:
        """Local keys are best written on one node, so a call waits for a node that is only busy."""
        return self._status == 429 or self.code == "overloaded"


@contextmanager
def ignoring(code: str) -> Iterator[None]:
    try:
        yield
    except Error as error:
        if error.code != code:
            raise
