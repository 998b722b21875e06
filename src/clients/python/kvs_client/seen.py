"""The `Kvs-Seen` tokens with which a client reads its own writes on any node."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Iterable, Mapping

from .fork import GUARD
from .value import is_strong

# A write may have been lost with its node's disk, so no call waits for an older one.
LIFETIME = 30
KEYS_MAX = 10_000
TOKENS_MAX = 16  # a node accepts no more in one request

# The tokens for one request, and when each expires.
Tokens = Mapping[str, float]


def header(tokens: Tokens) -> str:
    """Lists the tokens that have not expired by now."""
    return ",".join(token for token, end in tokens.items() if time.monotonic() < end)


class SeenWrites:
    """Keeps the token of the last write of each local key, for the latest keys."""

    def __init__(self) -> None:
        self._writes: OrderedDict[str, tuple[float, str, int]] = OrderedDict()

    def remember(self, keys: Iterable[str], token: str | None, node: int) -> None:
        with GUARD:
            for key in keys:
                if token and not is_strong(key):
                    self._writes[key] = time.monotonic() + LIFETIME, token, node
                    self._writes.move_to_end(key)
            while len(self._writes) > KEYS_MAX:
                self._writes.popitem(last=False)

    def last(self, key: str) -> tuple[str, int] | None:
        """Returns the token of the last write of `key`, however old, and the node that gave it."""
        with GUARD:
            return self._writes[key][1:] if key in self._writes else None

    def of(self, keys: Iterable[str]) -> Tokens:
        """Returns the latest tokens of `keys` that fit into a request."""
        with GUARD:
            writes = sorted(self._writes[key] for key in keys if key in self._writes)
        distinct = {token: end for end, token, _ in writes}
        return dict([*distinct.items()][-TOKENS_MAX:])

    def under(self, prefix: str) -> Tokens:
        folder = prefix.rstrip("/") + "/" if prefix else ""
        with GUARD:
            return self.of(key for key in self._writes if f"{key}/".startswith(folder))
