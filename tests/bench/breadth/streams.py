"""Watches and mirrors."""

import re
import subprocess
from collections.abc import Iterator
from itertools import islice
from typing import Any

from rig.nodes import expect

from bulk import raw_scan
from interfaces import Library
from measure import Case, Row, Work
from scene import Data, Scene, lines, scan, texts, txns
from wire import Connection, get, readable

WATCHERS = 200


def events(stream: bytes) -> dict[str, str]:
    return texts(lines(b"\n".join(re.findall(rb"^data: ?(\{.*)$", stream, re.M))))


def watch(scene: Scene, path: str, count: int = 1) -> list[Connection]:
    connections = scene.http.connect(count)
    for connection in connections:
        connection.send(get(path))
        expect(connection.head().startswith(b"HTTP/1.1 200"), "the node has refused a watch")
    return connections


def receive(connections: list[Connection], last: str) -> list[bytes]:
    """Reads each stream up to the end of the event that has the text `last`, and closes it."""
    received: dict[Connection, list[bytes]] = {it: [] for it in connections}
    done: set[Connection] = set()
    end = re.compile(re.escape(last.encode()) + rb".*?\n\n", re.S)
    for connection in readable(connections, done):
        parts = received[connection]
        parts.append(connection.input.read1(1 << 20))
        expect(parts[-1], "a watch has ended")
        if end.search(b"".join(part[-4096:] for part in parts[-4:])):
            done.add(connection)
    for connection in connections:
        connection.close()
    return [b"".join(parts) for parts in received.values()]


def has_events(data: Data, streams: list[bytes]) -> bool:
    # Parsing all 200 would take longer than the case.
    unchunked = [re.sub(rb"\r\n[0-9A-Fa-f]+\r\n", b"", b"\r\n" + it) for it in streams]
    counts = {it.count(b"event: put") for it in unchunked}
    return counts == {len(data.values)} and events(unchunked[-1]) == data.values


def printed(process: subprocess.Popen[bytes], count: int) -> list[bytes]:
    assert process.stdout
    return [*islice(process.stdout, count)]


def has_printed(data: Data, output: list[bytes]) -> bool:
    return texts(it["data"] for it in lines(b"".join(output))) == data.values


def fan_out(scene: Scene, count: int) -> Iterator[Row]:
    def before() -> tuple[Data, list[Connection]]:
        data = scene.data(count)
        return data, watch(scene, f"/watch/{data.prefix}", WATCHERS)

    def run(given: tuple[Data, list[Connection]]) -> list[bytes]:
        data, connections = given
        scene.http.each(txns(data.puts()))
        return receive(connections, [*data.values.values()][-1])

    http, data = scene.http, scene.store(scene.data(count))
    scans = Work(
        f"{WATCHERS} scans",
        http,
        lambda _: http.each([scan(data.prefix)] * WATCHERS),
        lambda _, bodies: data.is_in(bodies[0]) and len(set(bodies)) == 1,
    )
    name = f"a transaction reaches {WATCHERS} watchers"
    yield Row(Work(name, http, run, lambda it, got: has_events(it[0], got), before), scans, 3)


def mirrors(scene: Scene, count: int) -> Iterator[Row]:
    cli, data = scene.cli, scene.store(scene.data(count))
    raw, name, prefix = raw_scan(scene, data), "start a mirror", data.prefix

    def over_http(_: None) -> list[bytes]:
        return receive(watch(scene, f"/watch/{prefix}?mirror=true"), "event: ready")

    def with_kvs(_: None) -> list[bytes]:
        return printed(cli.spawn("-o", "json", "watch", prefix), count + 1)

    yield Row(Work(name, scene.http, over_http, lambda _, got: has_events(data, got)), raw, 2)
    yield Row(Work(name, cli, with_kvs, lambda _, got: has_printed(data, got)), raw, 2)
    for db in scene.libraries:
        start = lambda client, db=db: db("mirror", client, key=prefix)
        # Only a client's first call starts its mirror, and the next prints the same copy again.
        check = lambda _, copy: copy == data.values
        yield Row(Work(name, db, start, check, scene.text, overhead=start), raw, 2)


def changes(scene: Scene, count: int) -> Iterator[Row]:
    """Every work includes the writes, in transactions of 100 keys."""
    http, cli, name = scene.http, scene.cli, "write and watch"

    def write(data: Data) -> None:
        puts = data.puts()
        for first in range(0, count, 100):
            scene.write(puts[first : first + 100])

    def watched() -> tuple[Data, list[Connection]]:
        data = scene.data(count)
        return data, watch(scene, f"/watch/{data.prefix}")

    def over_http(given: tuple[Data, list[Connection]]) -> list[bytes]:
        write(given[0])
        return receive(given[1], [*given[0].values.values()][-1])

    def followed() -> tuple[Data, subprocess.Popen[bytes]]:
        data = scene.data(count)
        process = cli.spawn("-o", "json", "watch", data.prefix)
        while b'"ready"' not in printed(process, 1)[0]:
            pass
        return data, process

    def with_kvs(given: tuple[Data, subprocess.Popen[bytes]]) -> list[bytes]:
        write(given[0])
        return printed(given[1], count)

    def in_mirror(db: Library) -> Work:
        def copy(data: Data) -> object:
            return db("mirror", data.prefix, key=data.prefix)

        def before() -> Data:
            copy(data := scene.data(count))
            return data

        return Work("write and mirror", db, write, lambda it, _: copy(it) == it.values, before)

    def in_watch(db: Library) -> Work:
        def step(data: Data) -> Any:
            return db("watch", data.prefix, key=data.prefix)

        def before() -> Data:
            data = scene.data(count)
            while step(data) != ["ready", ""]:
                pass
            return data

        def run(data: Data) -> dict[str, str]:
            write(data)
            return dict(step(data)[1:3] for _ in range(count))

        return Work(name, db, run, lambda it, values: values == it.values, before)

    def write_and_scan(data: Data) -> bytes:
        write(data)
        return http(scan(data.prefix))

    plain = Work("write and scan", http, write_and_scan, Data.is_in, lambda: scene.data(count))
    yield Row(Work(name, http, over_http, lambda it, got: has_events(it[0], got), watched), plain)
    yield Row(Work(name, cli, with_kvs, lambda it, got: has_printed(it[0], got), followed), plain)
    for db in scene.libraries:
        yield Row(in_mirror(db), plain)
        yield Row(in_watch(db), plain)


CASES = [
    Case("watchers", fan_out, (200, 2000)),
    Case("mirrors", mirrors, (5000, 50_000)),
    Case("changes", changes, (200, 2000)),
]
