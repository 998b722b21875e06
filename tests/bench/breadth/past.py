"""Reading an earlier time, and going back to it."""

import json
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime, timezone

from bulk import raw_scan, reading
from interfaces import Interface
from measure import Case, Row, Work
from scene import Data, Scene, scan, txns
from wire import get

GETS = 100


def overwritten(scene: Scene, count: int) -> tuple[Data, Data, int]:
    """Returns the keys then and now, and the time of the first, in milliseconds."""
    then = scene.store(scene.data(count))
    time.sleep(0.005)
    at = time.time_ns() // 10**6
    time.sleep(0.005)
    return then, scene.store(scene.changed(then)), at


def rfc3339(at: int) -> str:
    return f"{datetime.fromtimestamp(at // 1000, timezone.utc):%FT%T}.{at % 1000:03}Z"


def reads(scene: Scene, count: int) -> Iterator[Row]:
    http, cli, (then, now, at) = scene.http, scene.cli, overwritten(scene, count)
    prefix, date, raw = then.prefix, rfc3339(at), raw_scan(scene, now)
    yield Row(raw_scan(scene, then, f"&at={date}", "scan of the past"), raw)
    yield Row(reading("export --at", cli, then, lambda: cli("export", prefix, "--at", date)), raw)

    def differences(_: None) -> list[bytes]:
        return scene.pages(f"/diff/{prefix}?at={date}&values=true")

    def has_then(_: None, pages: list[bytes]) -> bool:
        items = [it for page in pages for it in json.loads(page)["items"]]
        return {it["key"]: it["then"]["text"] for it in items} == then.values

    both = Work(
        "two scans", http, lambda _: http.each([scan(prefix)] * 2), lambda _, it: now.is_in(it[1])
    )
    yield Row(Work("/diff", http, differences, has_then), both)

    keys = [*then.values][:GETS]

    def gets(name: str, data: Data, query: str) -> Work:
        requests = [get(f"/kv/{key}{query}") for key in keys]
        expected = [data.values[key].encode() for key in keys]
        return Work(name, http, lambda _: http.each(requests), lambda _, got: got == expected)

    yield Row(gets("get of the past", then, f"?at={date}"), gets("get", now, ""))
    for db in scene.libraries:
        # The driver prints each key's version, which the yardstick has to do too.
        past, present = (
            Work(
                name,
                db,
                lambda _, db=db, when=when: db("entries", key=prefix, **when),
                lambda _, rows, data=data: {key: text for key, text, _ in rows} == data.values,
            )
            for name, data, when in [("list of the past", then, {"at": at}), ("list", now, {})]
        )
        yield Row(past, present)


def reverts(scene: Scene, count: int) -> Iterator[Row]:
    http, cli = scene.http, scene.cli

    def work(name: str, via: Interface, run: Callable[[tuple[Data, Data, int]], object]) -> Work:
        return Work(
            name, via, run, lambda it, _: scene.has(it[0]), lambda: overwritten(scene, count)
        )

    plain = work(
        "scan and transactions",
        http,
        lambda it: http.each([scan(it[0].prefix), *txns(it[0].puts())]),
    )
    revert = work(
        "revert", cli, lambda it: cli("revert", it[0].prefix, "--to", rfc3339(it[2]), "-y")
    )
    yield Row(revert, plain)

    def with_revisions() -> tuple[Data, dict[str, str]]:
        then = scene.store(scene.data(10))
        uuids = {it["key"]: it["uuid"] for it in scene.read(then.prefix)}
        scene.store(scene.changed(then))
        return then, uuids

    restore = lambda it: [cli("history", key, "--restore", uuid) for key, uuid in it[1].items()]
    put = lambda it: [cli("put", key, text) for key, text in it[0].values.items()]
    restored = Work("restore ten", cli, restore, lambda it, _: scene.has(it[0]), with_revisions)
    yield Row(restored, replace(restored, name="put ten", run=put))


CASES = [Case("past", reads, (2000, 20_000)), Case("revert", reverts, (2000, 20_000))]
