"""The ordered log and its consumers."""

import json
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from common import encode, make_sales

from bulk import REPEATS, raw_puts
from interfaces import Interface
from measure import Case, Row, Work
from scene import Data, Scene, lines, scan, txns
from wire import Request, get

WRITERS = 1000
KEY = re.compile(rb'"key":"([^"]*)"')


def sales(scene: Scene, count: int, writers: int, prefix: str = "") -> Data:
    """Its keys are only placeholders. Their folders are those of the writers, which take turns."""
    prefix, made = prefix or scene.text(8), make_sales(count, scene.draw.getrandbits(32))
    pairs = ((f"{prefix}/{at % writers}/{at}", encode(it).decode()) for at, it in enumerate(made))
    return Data(prefix, dict(pairs))


def appends(data: Data) -> list[dict[str, Any]]:
    return [{"append": {"prefix": folder(k), "text": v}} for k, v in data.values.items()]


def folder(key: str) -> str:
    return key.rpartition("/")[0]


def appended(scene: Scene, *arguments: Any) -> Data:
    scene.write(appends(data := sales(scene, *arguments)))
    return data


def in_order(data: Data, entries: list[tuple[str, str]]) -> bool:
    """Whether each writer has exactly its entries, in their order."""

    def by_writer(pairs: Any) -> list[tuple[str, str]]:
        return sorted(((folder(key), text) for key, text in pairs), key=lambda pair: pair[0])

    return by_writer(entries) == by_writer(data.values.items())


def entries_of(pages: list[bytes]) -> list[tuple[str, str]]:
    values = (it["value"] for page in pages for it in json.loads(page)["entries"])
    return [(it["key"], it["text"]) for it in values]


def drain(scene: Scene, data: Data) -> list[bytes]:
    pages = []
    while keys := KEY.findall(page := scene.http(get(f"/log/{data.prefix}"))):
        pages.append(page)
        scene.http(Request("POST", "/ack", {"keys": [*map(bytes.decode, keys)]}))
    return pages


def appending(scene: Scene, count: int) -> Iterator[Row]:
    http, cli = scene.http, scene.cli

    def has(data: Data, _result: object) -> bool:
        return in_order(data, [(it["key"], it["text"]) for it in scene.read(data.prefix)])

    def one_by_one(name: str, via: Interface, send: Callable[[str, str], object]) -> Work:
        run = lambda data: [send(key, text) for key, text in data.values.items()]
        check = scene.has if name == "put" else has
        return Work(name, via, run, check, partial(sales, scene, count // 100, 1))

    put = one_by_one("put", http, lambda k, v: http(Request("PUT", f"/kv/{k}", v.encode())))
    name = "append a hundredth, one by one"
    post = one_by_one(
        name, http, lambda k, v: http(Request("POST", f"/log/{folder(k)}", v.encode()))
    )
    yield Row(post, put)
    for db in scene.libraries:
        yield Row(
            one_by_one(name, db, lambda k, v, db=db: db("append", key=folder(k), value=v)), post
        )

    def from_lines(data: Data) -> bytes:
        text = "\n".join(data.values.values()).encode()
        return cli("append", f"{data.prefix}/0", "--lines", input=text)

    puts, new = raw_puts(scene, count), partial(sales, scene, count, 1)
    in_txns = lambda data: http.each(txns(appends(data)))
    yield Row(Work("append in transactions", http, in_txns, has, new), puts)
    yield Row(Work("append --lines", cli, from_lines, has, new), puts)


def consumers(scene: Scene, count: int) -> Iterator[Row]:
    http, cli = scene.http, scene.cli

    def work(via: Interface, run: Callable[[Data], Any], parse: Callable[[Any], Any]) -> Work:
        check = lambda data, result: in_order(data, parse(result)) and scene.lacks(data)
        return Work("consume", via, run, check, partial(appended, scene, count, count // 10))

    plain = Work(
        "scan, and transactions of deletes",
        http,
        lambda data: http.each([scan(data.prefix), *txns(data.deletes())]),
        scene.lacks,
        lambda: scene.store(sales(scene, count, count // 10)),
    )
    yield Row(work(http, partial(drain, scene), entries_of), plain)
    printed = lambda output: [(it["id"], it["text"]) for it in lines(output)]
    yield Row(work(cli, lambda data: cli("consume", data.prefix, "--ack"), printed), plain)
    for db in scene.libraries:
        run = lambda data, db=db: db("consume", key=data.prefix)
        yield Row(work(db, run, lambda result: [it[:2] for it in result["entries"]]), plain)


def polls(scene: Scene, count: int) -> Iterator[Row]:
    """A log whose writers have had many entries acknowledged, beside a new one."""
    http = scene.http

    def polling(name: str, data: Data) -> Work:
        run = lambda _: http.each([get(f"/log/{data.prefix}")] * REPEATS)
        return Work(name, http, run, lambda _, pages: in_order(data, entries_of(pages[-1:])))

    def pages(prefix: str, state: str) -> Iterator[Work]:
        yield polling(f"empty poll {state}", Data(prefix, {}))
        yield polling(
            f"page of {WRITERS:,} writers {state}", appended(scene, WRITERS, WRITERS, prefix)
        )

    # The new log is measured first, because the used one may slow down the whole node.
    new = [work for work in pages("new", "of a new log") if work.measure()]
    scans = Work(
        "scan",
        http,
        lambda _: http.each([scan("new")] * REPEATS),
        lambda _, bodies: len(KEY.findall(bodies[-1])) == WRITERS,
    )
    yield Row(new[1], scans)
    drain(scene, appended(scene, count, WRITERS, "used"))
    yield from map(Row, pages("used", "after them"), new)


CASES = [
    Case("appends", appending, (2000, 20_000), "entries"),
    Case("consumers", consumers, (1000, 10_000), "entries"),
    Case("polls", polls, (30_000, 300_000), "acknowledged entries"),
]
