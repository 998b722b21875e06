"""Listings, groups and locks of strong keys, on three voters."""

import json
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

from rig import PATIENCE, eventually

from bulk import REPEATS, is_in_consul, lists, raw_puts, raw_scan
from interfaces import Http, Interface
from measure import Case, Row, Work
from scene import Data, Scene, base64, lines, scan, texts, txns
from wire import Connection, Request, get, readable


def listings(scene: Scene, count: int) -> Iterator[Row]:
    data = Data("strong", scene.store(scene.data(count, under="strong/")).values)
    local = raw_scan(scene, data, "&consistency=local", "local scan")
    eventually("the node has its copy", lambda: data.is_in(local.run(None)))
    quorum = raw_scan(scene, data, "&consistency=quorum", "quorum scan of strong/")
    yield Row(quorum, local)
    yield from lists(scene, data, quorum)


def groups(scene: Scene, count: int) -> Iterator[Row]:
    http, consul = scene.http, scene.consul
    data = scene.store(scene.data(count, under="strong/@"))

    def repeated(name: str, via: Http, request: Request, check: Callable[[Any], bool]) -> Work:
        run = lambda _: via.each([request] * REPEATS)
        return Work(name, via, run, lambda _, bodies: check(json.loads(bodies[-1])))

    name = "transaction of gets in a group"
    [request] = txns([{"get": {"key": key}} for key in data.values])
    check = lambda body: texts(it["get"] for it in body["results"]) == data.values
    gets = repeated(name, http, request, check)
    listed = lambda body: texts(body["items"]) == data.values
    yield Row(gets, repeated("quorum scan", http, get(scan(data.prefix).path), listed))
    request = Request("PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": k}} for k in data.values])
    check = lambda body: is_in_consul(data, [it["KV"] for it in body["Results"]])
    yield Row(repeated(name, consul, request, check), gets, 3)

    def sets(data: Data) -> bytes:
        steps = [{"Verb": "set", "Key": k, "Value": base64(v)} for k, v in data.values.items()]
        return consul(Request("PUT", "/v1/txn", [{"KV": step} for step in steps]))

    name, new = "transaction of puts in a group", lambda: scene.changed(data)
    puts = Work(name, http, lambda it: http.each(txns(it.puts())), scene.has, new)
    yield Row(puts, raw_puts(scene, count))
    yield Row(Work(name, consul, sets, scene.has, new), puts)


def held_keys(scene: Scene, count: int) -> Iterator[Row]:
    """Each key is held by a Consul session of its own."""
    http, consul = scene.http, scene.consul
    created = consul.together([Request("PUT", "/v1/session/create", {"TTL": "1h"})] * count)
    sessions = [json.loads(body)["ID"] for body in created]

    def put(via: Http, data: Data, route: str) -> list[bytes]:
        pairs = zip(data.values.items(), sessions, strict=True)
        return via.together(
            [Request("PUT", route.format(k, id), v.encode()) for (k, v), id in pairs]
        )

    def acquire(data: Data) -> list[bytes]:
        return put(consul, data, "/v1/kv/{}?acquire={}")

    def is_held(data: Data, body: bytes) -> bool:
        pairs = json.loads(body)
        return is_in_consul(data, pairs) and {it["Session"] for it in pairs} == set(sessions)

    def recurse(data: Data) -> bytes:
        return consul(get(f"/v1/kv/{data.prefix}/?recurse"))

    def new() -> Data:
        return scene.data(count, under="strong/")

    acquire(data := new())
    has_keys = lambda it, body: {line.get("key") for line in lines(body)} >= set(it.values)
    scanning = Work("quorum scan", http, lambda it: http(scan(it.prefix)), has_keys, lambda: data)
    yield Row(Work("?recurse of held keys", consul, recurse, is_held, lambda: data), scanning, 3)
    puts = Work("puts", http, lambda it: put(http, it, "/kv/{}"), scene.has, new)
    yield Row(Work("?acquire", consul, acquire, lambda it, _: is_held(it, recurse(it)), new), puts)


def locks(scene: Scene, count: int) -> Iterator[Row]:
    """Times from the release of a lock until each of its waiters has had it, and released it."""
    http, etcd, cli, name = scene.http, scene.etcd, scene.cli, "hand a lock on"

    def take(key: str, holder: str = "first") -> Request:
        body = {"expected": {"absent": True}, "text": holder, "ttl": "5m"}
        return Request("POST", f"/cas/{key}?wait=5m", body)

    def release(key: str, holder: str = "first") -> Request:
        return Request("POST", f"/cas/{key}", {"expected": {"text": holder}, "delete": True})

    def take_in_etcd(key: str, _holder: str = "") -> Request:
        lease = json.loads(etcd(Request("POST", "/v3/lease/grant", {"TTL": 300})))["ID"]
        return Request("POST", "/v3/lock/lock", {"name": base64(key), "lease": lease})

    def release_in_etcd(_key: str, _holder: str, taken: bytes) -> Request:
        return Request("POST", "/v3/lock/unlock", {"key": json.loads(taken)["key"]})

    def over_http(
        via: Http, take: Callable[[str, str], Request], release: Callable[..., Request]
    ) -> Work:
        def before() -> tuple[str, bytes, dict[Connection, str]]:
            key, waiters = f"strong/{scene.text(8)}", via.connect(count, spread=True)
            taken, holders = via(take(key, "first")), {it: scene.text(8) for it in waiters}
            for waiter, holder in holders.items():
                waiter.send(take(key, holder))
            return key, taken, holders

        def run(given: tuple[str, bytes, dict[Connection, str]]) -> int:
            (key, taken, holders), done = given, set[Connection]()
            via(release(key, "first", taken))
            for waiter in readable(holders, done):
                # In kvs, this fails if another waiter has been given the lock too.
                waiter(release(key, holders[waiter], waiter.receive()))
                done.add(waiter)
            return len(done)

        return Work(name, via, run, lambda _, done: done == count, before)

    def in_programs(via: Interface, wait: Callable[[str], Callable[[], Any]], check: Any) -> Work:
        def before() -> tuple[str, list[Callable[[], Any]]]:
            key = f"strong/{scene.text(8)}"
            scene.nodes[0].request("POST", take(key).path, take(key).content()[1])
            waiters = [wait(key) for _ in range(count)]
            time.sleep(count / 200)  # A waiter that starts later would only add to the cost.
            return key, waiters

        def run(given: tuple[str, list[Callable[[], Any]]]) -> list[Any]:
            scene.nodes[0].request("POST", f"/cas/{given[0]}", release(given[0]).content()[1])
            return [result() for result in given[1]]

        return Work(name, via, run, lambda _, results: check(results), before)

    def with_kvs(key: str) -> Callable[[], int]:
        process = cli.spawn("lock", key, "--", "true")
        return lambda: process.wait(PATIENCE)

    def in_turn(spans: list[list[float]]) -> bool:
        ordered = sorted(spans, key=lambda span: span[2])
        return all(a[1] <= b[0] and a[2] < b[2] for a, b in pairwise(ordered))

    theirs = over_http(etcd, take_in_etcd, release_in_etcd)
    yield Row(over_http(http, take, lambda key, holder, _: release(key, holder)), theirs, 2)
    yield Row(in_programs(cli, with_kvs, lambda codes: not any(codes)), theirs)
    for db in scene.libraries:
        wait = lambda key, db=db: db.begin("lock", key=key, ttl=300)
        yield Row(in_programs(db, wait, in_turn), theirs)


CASES = [
    Case("strong-scans", listings, (1200, 12_000), nodes=3),
    Case("groups", groups, (20, 200), nodes=3),
    Case("held-keys", held_keys, (100, 1000), nodes=3),
    Case("locks", locks, (20, 200), "waiters", nodes=3),
]
