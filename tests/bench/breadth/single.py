"""Calls for one key, one after another."""

import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from interfaces import Command, Interface
from measure import Case, Row, Work
from scene import Data, Scene, base64
from wire import Request, get

CALLS, COMMANDS = 50, 5


@dataclass
class Item:
    """A stored key. A call that writes a value writes `new`."""

    key: str
    old: str
    new: str
    uuid: str
    timestamp: int

    def text(self) -> bytes:
        return self.new.encode()


def shows_old(item: Item, result: object, _stored: Any) -> bool:
    return item.old in str(result) or base64(item.old) in str(result)


def stores_new(item: Item, _result: object, stored: Any) -> bool:
    return item.new in str(stored)


@dataclass
class Call:
    """`like` is the call whose HTTP request is the yardstick of this one's. Otherwise etcd's is."""

    http: Callable[[Item], Request]
    words: Callable[[Item], list[object]]
    fields: Callable[[Item], dict[str, Any]]
    check: Callable[[Item, object, Any], bool] = stores_new
    consul: Callable[[Item], Request] | None = None
    like: str = ""
    is_json: bool = False


TABLE = {
    "get": Call(
        lambda it: get(f"/kv/{it.key}"),
        lambda it: ["get", it.key],
        lambda it: {"call": "get"},
        shows_old,
        consul=lambda it: get(f"/v1/kv/{it.key}"),
    ),
    "put": Call(
        lambda it: Request("PUT", f"/kv/{it.key}", it.text()),
        lambda it: ["put", it.key, it.new],
        lambda it: {"call": "put", "value": it.new},
        consul=lambda it: Request("PUT", f"/v1/kv/{it.key}", it.text()),
    ),
    "swap": Call(
        lambda it: Request(
            "POST", f"/cas/{it.key}", {"expected": {"uuid": it.uuid}, "text": it.new}
        ),
        lambda it: ["cas", it.key, it.new, "--expect-uuid", it.uuid],
        lambda it: {"call": "cas", "value": it.new, "expected": {"uuid": it.uuid}},
        consul=lambda it: Request("PUT", f"/v1/kv/{it.key}?cas={it.timestamp}", it.text()),
        like="put",
    ),
    "patch": Call(
        lambda it: Request("PATCH", f"/kv/{it.key}", {"text": it.new}),
        lambda it: ["patch", it.key, json.dumps({"text": it.new})],
        lambda it: {"call": "patch", "patch": {"text": it.new}},
        like="put",
        is_json=True,
    ),
    "delete": Call(
        lambda it: Request("DELETE", f"/kv/{it.key}"),
        lambda it: ["del", it.key],
        lambda it: {"call": "delete"},
        lambda _it, _result, stored: stored is None,
        consul=lambda it: Request("DELETE", f"/v1/kv/{it.key}"),
        like="put",
    ),
    "touch": Call(
        lambda it: Request("POST", f"/touch/{it.key}?ttl=1h"),
        lambda it: ["touch", it.key, "--ttl", "1h"],
        lambda it: {"call": "touch", "ttl": 3600},
        lambda _it, _result, stored: bool(stored["expires_at"]),
        like="put",
    ),
    "history": Call(
        lambda it: get(f"/history/{it.key}"),
        lambda it: ["-o", "json", "history", it.key],
        lambda it: {"call": "history"},
        lambda it, result, _stored: it.uuid in str(result),
        like="get",
    ),
}


def etcd_put(key: str, text: str) -> Request:
    return Request("POST", "/v3/kv/put", {"key": base64(key), "value": base64(text)})


def etcd_work(scene: Scene, name: str, size: int, is_strong: bool) -> Work:
    def before() -> Data:
        data = scene.data(CALLS, size)
        scene.etcd.together([etcd_put(*pair) for pair in data.values.items()])
        return data if name == "get" else scene.changed(data)

    def read(data: Data) -> list[bytes]:
        bodies = ({"key": base64(key), "serializable": not is_strong} for key in data.values)
        return scene.etcd.each(Request("POST", "/v3/kv/range", body) for body in bodies)

    def write(data: Data) -> list[bytes]:
        return scene.etcd.each(etcd_put(*pair) for pair in data.values.items())

    def check(data: Data, _result: object) -> bool:
        found = [json.loads(body)["kvs"][0]["value"] for body in read(data)]
        return found == [*map(base64, data.values.values())]

    return Work(name, scene.etcd, read if name == "get" else write, check, before)


def calls(scene: Scene, size: int, names: list[str], under: str = "") -> Iterator[Row]:
    def work(name: str, via: Interface, send: Callable[[Item], object], count: int = CALLS) -> Work:
        def before() -> list[Item]:
            data = scene.data(count, size, under)
            documents = [{"put": {"key": k, "data": {"text": v}}} for k, v in data.values.items()]
            scene.write(documents if TABLE[name].is_json else data.puts())
            return [
                Item(
                    it["key"], data.values[it["key"]], scene.text(size), it["uuid"], it["timestamp"]
                )
                for it in scene.read(data.prefix)
            ]

        def check(items: list[Item], results: list[object]) -> bool:
            stored = {
                it["key"]: it for it in scene.read(os.path.commonpath(it.key for it in items))
            }
            pairs = zip(items, results, strict=True)
            return all(TABLE[name].check(it, result, stored.get(it.key)) for it, result in pairs)

        return Work(name, via, lambda items: [*map(send, items)], check, before)

    # A command for one key is mostly its start-up, so here that counts, as it does for curl.
    kvs = Command("kvs", scene.cluster, scene.nodes, scene.cluster.binary)
    curl = Command("curl", scene.cluster, scene.nodes, "curl")

    def with_curl(request: Request) -> bytes:
        (kind, body), url = request.content(), scene.nodes[0].url + request.path
        data = ["-H", f"content-type: {kind}", "--data-binary", body.decode()] if body else []
        return curl("-fsS", "-X", request.method, *data, url)

    plain: dict[str, Work] = {}

    def rows(name: str, call: Call) -> Iterator[Row]:
        http = plain[name] = work(name, scene.http, lambda it: scene.http(call.http(it)))
        yield Row(http, plain.get(call.like) or etcd_work(scene, name, size, bool(under)))
        if consul := call.consul:
            yield Row(work(name, scene.consul, lambda it: scene.consul(consul(it))), http)
        command = work(name, kvs, lambda it: kvs(*call.words(it)), COMMANDS)
        yield Row(command, work(name, curl, lambda it: with_curl(call.http(it)), COMMANDS))
        for db in scene.libraries:
            yield Row(work(name, db, lambda it, db=db: db(key=it.key, **call.fields(it))), http)

    for name in names:
        yield from rows(name, TABLE[name])


def contended_patches(scene: Scene, size: int) -> Iterator[Row]:
    """64 clients each add two fields to one document."""
    fields = [f"client-{number}" for number in range(128)]

    def before() -> str:
        key, document = scene.text(8), {scene.text(8): scene.text(16) for _ in range(size // 30)}
        scene.write([{"put": {"key": key, "data": document}}])
        return key

    def patches(key: str) -> list[Request]:
        return [Request("PATCH", f"/kv/{key}", {field: 1}) for field in fields]

    def check(key: str, _result: object) -> bool:
        return set(fields) < set(json.loads(scene.http(get(f"/kv/{key}"))))

    http = scene.http
    alone = Work("the patches in turn", http, lambda key: http.each(patches(key)), check, before)
    together = replace(
        alone, name="64 clients patch one value", run=lambda key: http.together(patches(key))
    )
    yield Row(together, alone, 2)


STRONG = partial(calls, names=["get", "put", "swap", "patch"], under="strong/")
CASES = [
    Case("calls", partial(calls, names=[*TABLE]), (100, 10_000), "bytes"),
    Case("strong-calls", STRONG, (100, 10_000), "bytes", nodes=3),
    Case("patches", contended_patches, (9300, 93_000), "bytes"),
]
