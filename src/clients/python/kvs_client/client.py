"""The blocking client."""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar

from .calls import Calls
from .consumer import Consumer, LogReader, OnGap
from .driver_blocking import BlockingDriver
from .lock import Lock
from .mirror import Mirror
from .nodes import Nodes
from .options import File, Token, parse_urls, tls_context
from .reports import Report, ReportReader
from .resolve import Decide, resolve_all, resolve_one
from .update import Update
from .watch import Watch

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    _P = ParamSpec("_P")

_T = TypeVar("_T")


def _blocking(
    call: Callable[Concatenate[Calls, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[Client, _P], _T]:
    @wraps(call)
    def method(self: Client, /, *arguments: _P.args, **options: _P.kwargs) -> _T:
        return self._driver.run(call(self._calls, *arguments, **options))

    return method


def _awaitable(decide: Callable[[Any, Any, Any], Any]) -> Decide:
    async def apply(base: Any, lost: Any, current: Any) -> Any:
        return decide(base, lost, current)

    return apply


class Client:
    """Uses the first working node in its list. Threads and forked processes can share a client.

    Keep counters, locks and unique names that several processes share under `strong/`. Other keys
    are local: each node decides their swaps alone, so two nodes can both accept a swap of the same
    version.

    - `url` lists the nodes, separated by commas. The default is KVS_URL.
    - `token` is the access token, and `token_file` a file with it, which is read again for each
      request. Pass at most one. The default is KVS_TOKEN, or else KVS_TOKEN_FILE.
    - `ca` is a PEM file with the CAs to trust. The default is KVS_CA, or else the system's trust
      store.
    - `timeout` is how long a node may be silent before it counts as failed. A node can take 5
      seconds to find that it cannot reach a majority of the voters. An upload gets another second
      for every 10 kB.
    - `retry_for` is how long a call keeps retrying. Zero allows one attempt.

    Every call can raise an `Error`. A write that fails with any other code than `outcome_unknown`
    has had no effect. A value that cannot be stored raises a `TypeError` or a `ValueError`.
    """

    def __init__(
        self,
        url: str | None = None,
        token: str | None = None,
        ca: File | None = None,
        token_file: File | None = None,
        *,
        timeout: float = 7,
        retry_for: float = 20,
    ) -> None:
        urls = parse_urls(url)
        self._driver = BlockingDriver(tls_context(urls, ca))
        self._nodes = Nodes(urls, Token(token, token_file), self._driver, timeout, retry_for)
        self._calls = Calls(self._nodes)

    get = _blocking(Calls.get)
    read = _blocking(Calls.read)
    put = _blocking(Calls.put)
    delete = _blocking(Calls.delete)
    delete_prefix = _blocking(Calls.delete_prefix)
    delete_if = _blocking(Calls.delete_if)
    cas = _blocking(Calls.cas)
    increment = _blocking(Calls.increment)
    patch = _blocking(Calls.patch)
    touch = _blocking(Calls.touch)
    history = _blocking(Calls.history)
    list = _blocking(Calls.list)
    txn = _blocking(Calls.txn)
    batch = _blocking(Calls.batch)
    append = _blocking(Calls.append)
    complete = _blocking(Calls.complete)
    dismiss = _blocking(Calls.dismiss)
    merge = _blocking(Calls.merge)
    wait_for_copies = _blocking(Calls.wait_for_copies)
    is_connected = _blocking(Calls.is_connected)

    def update(
        self, key: str, change: Callable[[Any], _T], default: Any = None, ttl: float | None = None
    ) -> _T:
        """Replaces the value with `change(value)`, and returns the new value. An existing key keeps
        its expiry. A missing key gets `change(default)`, and expires after `ttl` seconds.

        This client's updates of one key take turns. `change` runs again if another client writes
        first, but only one result is stored. It must not return None. If the value has a number
        that a float would round, this raises a ValueError. Fails with `update_timeout` if earlier
        updates take longer than both `timeout` and `retry_for`.
        """

        async def apply(old: Any) -> _T:
            return change(old)

        return self._driver.run(Update(self._calls, key, default, ttl).run(apply))

    def watch(self, prefix: str, *, changes_only: bool = False) -> Watch:
        """Yields the current values of `prefix` and the keys under it, then "ready", and then each
        change. Close the watch when you are done, or use it in a `with` block. The watch
        reads all current values into memory before it yields the first.

        `changes_only` leaves out the current values, so the watch can miss changes: see `Change`.
        """
        return Watch(self._nodes, prefix, changes_only)

    def consume(
        self,
        prefix: str,
        *,
        gap_wait: float | None = None,
        on_gap: OnGap | None = None,
        follow: bool = True,
    ) -> Consumer:
        """Yields the entries that were appended under `prefix`, each writer's in order. An entry
        comes again until you call its `ack`. The client's nodes must be members, not sites. Once
        one has answered, the consumer waits through outages, as a watch does.

        - `gap_wait` is how long a writer's later entries wait for a missing one. The default is 60.
        - `on_gap(gap)` is called before the entry that follows a gap. The default logs a warning.
        - `follow=False` ends the iteration once the member has no entry left to deliver. In an
          outage, the consumer then fails like any other call.
        """
        return Consumer(self._nodes, LogReader(self._nodes, prefix, gap_wait, on_gap, follow))

    def reports(self, prefix: str, *, follow: bool = False) -> Iterator[Report]:
        """Yields the reports of lost writes under `prefix`. `follow` goes on with new reports, and
        waits through outages. A report can come again after a restart or a failover.
        """
        reader = ReportReader(self._nodes, prefix, follow)
        while report := self._driver.run(reader.next()):
            yield report

    def resolve(
        self, prefix: str, decide: Callable[[Any, Any, Any], Any], *, follow: bool = False
    ) -> int:
        """Calls `resolve_report` for all `reports`, and returns how many it has resolved."""
        return self._driver.run(resolve_all(self._calls, prefix, _awaitable(decide), follow))

    def resolve_report(self, report: Report, decide: Callable[[Any, Any, Any], Any]) -> bool:
        """Stores `decide(base, lost, current)` and dismisses the report, in one commit. `decide`
        runs again if another write comes first. Returns whether this call has resolved the report.

        Each argument is `ABSENT` if the key did not exist, and `base` may be `UNKNOWN`. Return
        `ABSENT` to delete the key, or `UNKNOWN` to leave the report alone. None is JSON's null, and
        is refused unless `lost` or `current` is None too. An existing key keeps its expiry. A
        missing key gets the lost write's TTL.

        The report stays, with a warning in the log, if `decide` raises an error of `merge`, or if
        a value is too large, or the lost or current one is unknown. `unverified` and `let_go`
        reports are skipped.
        """
        return self._driver.run(resolve_one(self._calls, report, _awaitable(decide)))

    def mirror(self, prefix: str, on_change: Callable[[Mirror], object] | None = None) -> Mirror:
        """Returns a complete copy of `prefix` and the keys under it, which a thread keeps current.

        That thread calls `on_change(mirror)` once the copy is complete, and after each change. A
        transaction appears in the copy all at once, whichever node accepted it. A forked process
        gets its own thread, which also calls `on_change`.
        """
        return self._driver.run(Mirror(self._nodes, prefix, on_change)._load())

    @contextmanager
    def lock(
        self,
        key: str,
        ttl: float = 15,
        *,
        timeout: float | None = None,
        cancel: threading.Event | None = None,
    ) -> Iterator[Lock]:
        """Waits for the lock `key`, and holds it during a `with` block. If this process dies, the
        lock is free after `ttl` seconds. The key must be under `strong/`.

        Nothing interrupts the block if the lock is lost, so check `lock.held` as you work. The block
        raises `lock_lost` when it ends.

        The wait continues through outages. It fails with `lock_timeout` after `timeout` seconds,
        and with `cancelled` once `cancel` is set. With a timeout of zero, the client tries to take
        the lock once, and fails like any other call if no majority of the voters is available.

        A forked process neither holds nor releases its parent's lock.
        """
        lock = Lock(self._nodes, key, ttl)
        # A signal handler can raise an exception anywhere in here.
        try:
            self._driver.run(lock._acquire(timeout, cancel))
            yield lock
            was_held = lock.held
        finally:
            self._driver.run(lock._give_up())
        lock._check(was_held)

    def close(self) -> None:
        """Closes the connections. Calls, watches and mirrors then fail with `closed`. A lock that is
        still held is lost, and expires. The end of a `with` block closes the client too.
        """
        self._nodes.is_closed = True
        self._driver.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
