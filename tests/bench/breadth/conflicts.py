"""Lost-write reports and resolvers, on two members."""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from rig import eventually

from bulk import raw_scan
from interfaces import Http, Interface
from measure import PROBLEMS, ROUNDS, Case, Row, Work
from scene import Data, Scene, cursor, lines, txns
from wire import Request, get

FEW, DISMISSED = 200, 3


def reports(http: Http, prefix: str) -> list[bytes]:
    pages, since = [], ""
    while b'"items":[]' not in (page := http(get(f"/superseded/{prefix}?exact=true{since}")))[:99]:
        pages.append(page)
        since = f"&since={cursor(page)}"
    return pages


def items(pages: list[bytes]) -> list[Any]:
    return [it for page in pages for it in json.loads(page)["items"]]


def conflict(scene: Scene, all: list[Data]) -> None:
    """The members change different fields of each key while they are apart. The first loses."""
    first, second = (Http("", [node]) for node in scene.nodes)
    values = {key: text for data in all for key, text in data.values.items()}

    def write(http: Http, **fields: int) -> None:
        puts = [{"put": {"key": k, "data": {"text": v, **fields}}} for k, v in values.items()]
        http.each(txns(puts))

    def count(http: Http) -> int:
        return sum(page.count(b'"causal":') for page in reports(http, ""))

    expected = count(first) + len(values)
    write(first, a=0, b=0)
    first(Request("POST", "/cluster/sync"))
    scene.nodes[0].cut()
    write(first, a=1, b=0)
    write(second, a=0, b=1)
    scene.nodes[0].heal()
    eventually("both members have the reports", lambda: count(first) == expected == count(second))


def dismissals(scene: Scene, count: int) -> Iterator[Row]:
    http, cli, other = scene.http, scene.cli, Http("HTTP", scene.nodes[::-1])
    few, many = scene.data(FEW), scene.data(count - FEW)
    keys = [*few.values]

    def over_http(via: Http, key: str) -> bytes:
        [report] = items(reports(via, key))
        return via(Request("DELETE", f"/superseded/{key}?uuid={report['lost']['uuid']}"))

    ways: list[tuple[str, Interface, Callable[[str], object]]] = [
        ("", http, lambda key: over_http(http, key)),
        (" of another member", other, lambda key: over_http(other, key)),
        ("", cli, lambda key: cli("superseded", "--resolve", key, "--dismiss")),
        *(("", db, lambda key, db=db: db("dismiss", key=key)) for db in scene.libraries),
    ]

    def works(name: str) -> list[Work]:
        return [
            Work(
                name.format(whose),
                via,
                lambda keys, dismiss=dismiss: [*map(dismiss, keys)],
                lambda keys, _: not any(reports(http, key) for key in keys),
                lambda: [keys.pop() for _ in range(DISMISSED)],
            )
            for whose, via, dismiss in ways
        ]

    conflict(scene, [few])
    yardsticks = works(f"the same among {FEW}")
    for work in yardsticks:
        with suppress(*PROBLEMS):  # its row fails later
            work.measure()
    conflict(scene, [many])

    has_all = lambda _, found: {it["key"] for it in found} == set(many.values)
    values = scene.store(scene.data(3 * len(many.values)))
    copies = raw_scan(scene, values, name="scan of their three values")
    for name, via in [("list reports", http), ("list another member's reports", other)]:
        run = lambda _, via=via: reports(via, many.prefix)
        yield Row(Work(name, via, run, lambda _, pages: has_all(_, items(pages))), copies)
    listing = lambda _: cli("-o", "json", "superseded", many.prefix)
    yield Row(Work("list reports", cli, listing, lambda _, it: has_all(_, lines(it))), copies)
    for db in scene.libraries:
        run = lambda _, db=db: db("reports", key=many.prefix)
        check = lambda _, rows: {it[0] for it in rows} == set(many.values)
        # The driver prints every report, so the yardstick goes through it too.
        entries = lambda _, db=db: db("entries", key=values.prefix)
        is_whole = lambda _, rows: len(rows) == len(values.values)
        yardstick = Work("list of their three values", db, entries, is_whole)
        yield Row(Work("list reports", db, run, check), yardstick)
    keys = [*many.values]
    for work, yardstick in zip(works("find and dismiss a report{}"), yardsticks, strict=True):
        yield Row(work, yardstick, 3)


def resolvers(scene: Scene, count: int) -> Iterator[Row]:
    http, cli = scene.http, scene.cli
    unresolved = [scene.data(count) for _ in range(ROUNDS * (len(scene.libraries) + 3))]
    conflict(scene, unresolved)

    def current(key: str) -> Any:
        return json.loads(http(get(f"/kv/{key}?format=envelope")))

    def swap(route: str, now: Any, merged: Any) -> None:
        http(Request("POST", route, {"expected": {"uuid": now["uuid"]}, "data": merged}))

    def update(data: Data) -> None:
        for now in map(current, data.values):
            swap(f"/cas/{now['key']}", now, {**now["data"], "a": 1})

    def resolve(data: Data) -> None:
        for it in items(reports(http, data.prefix)):
            now = current(it["key"])
            sides = {"base": it["base"]["data"], "ours": now["data"], "theirs": it["lost"]["data"]}
            merged = json.loads(http(Request("POST", "/merge", sides)))
            swap(f"/resolve/{it['key']}?uuid={it['lost']['uuid']}", now, merged)

    def is_merged(data: Data, _result: object) -> bool:
        merged = {key: {"text": text, "a": 1, "b": 1} for key, text in data.values.items()}
        return {it["key"]: it["data"] for it in scene.read(data.prefix)}.items() >= merged.items()

    def work(via: Interface, run: Callable[[Data], object]) -> Work:
        check = lambda data, _: is_merged(data, _) and not reports(http, data.prefix)
        return Work("resolve by merging", via, run, check, unresolved.pop)

    plain = Work("get and swap", http, update, is_merged, unresolved.pop)
    yield Row(work(http, resolve), plain)
    for db in scene.libraries:
        yield Row(work(db, lambda it, db=db: db("resolve", key=it.prefix, answer="merge")), plain)

    def commands(name: str, words: Callable[[str], list[str]]) -> Work:
        def before() -> Data:
            data = unresolved.pop() if name.startswith("resolve") else stored
            return Data(data.prefix, dict([*data.values.items()][:10]))

        run = lambda data: [cli(*words(key)) for key in data.values]
        return Work(name, cli, run, is_merged, before)

    stored = unresolved[-1]
    merging = commands("resolve ten", lambda k: ["superseded", "--resolve", k, "--keep", "merged"])
    yield Row(merging, commands("patch ten", lambda key: ["patch", key, '{"a":1}']))


CASES = [
    Case("reports", dismissals, (2000, 20_000), "reports", nodes=2),
    Case("resolvers", resolvers, (20, 200), "conflicts", nodes=2),
]
