"""Many keys at once: transactions, listings and deletes of a prefix."""

import json
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial

from common import encode

from interfaces import Http, Interface
from measure import Case, Row, Work
from scene import Data, Scene, base64, batches, lines, scan, texts, txns
from wire import Request, get

REPEATS = 20  # of a request that is too cheap to time alone


def raw_scan(scene: Scene, data: Data, query: str = "", name: str = "scan") -> Work:
    """The client receives the values, but does not parse them."""
    request = scan(data.prefix, query)
    return reading(name, scene.http, data, lambda: scene.http(request))


def reading(name: str, via: Interface, data: Data, run: Callable[[], bytes]) -> Work:
    return Work(name, via, lambda _: run(), lambda _, output: data.is_in(output))


def raw_puts(scene: Scene, count: int, size: int = 100) -> Work:
    run = lambda data: scene.http.each(txns(data.puts()))
    return Work("transactions", scene.http, run, scene.has, partial(scene.data, count, size))


def is_in_consul(data: Data, pairs: list[dict[str, str]]) -> bool:
    expected = {key: base64(text) for key, text in data.values.items()}
    return {it["Key"]: it["Value"] for it in pairs} == expected


def etcd_puts(scene: Scene, data: Data) -> list[bytes]:
    puts = [{"requestPut": {"key": base64(k), "value": base64(v)}} for k, v in data.values.items()]
    return scene.etcd.each(Request("POST", "/v3/kv/txn", {"success": it}) for it in batches(puts))


def etcd_scan(scene: Scene, data: Data) -> bytes:
    ends = {"key": base64(f"{data.prefix}/"), "range_end": base64(f"{data.prefix}0")}
    return scene.etcd(Request("POST", "/v3/kv/range", {**ends, "serializable": True}))


def is_in_etcd(data: Data, body: bytes) -> bool:
    return len(json.loads(body)["kvs"]) == len(data.values)


def transactions(scene: Scene, count: int) -> Iterator[Row]:
    http, consul, cli = scene.http, scene.consul, scene.cli
    new = partial(scene.data, count)

    def stored() -> Data:
        return scene.store(new())

    def in_consul(verb: str, data: Data) -> bytes:
        pairs = data.values.items()
        steps = [{"Key": k, "Value": base64(v)} if verb == "set" else {"Key": k} for k, v in pairs]
        return consul(Request("PUT", "/v1/txn", [{"KV": {"Verb": verb, **it}} for it in steps]))

    puts = raw_puts(scene, count)
    has = lambda data, _: is_in_etcd(data, etcd_scan(scene, data))
    yield Row(puts, Work("transaction", scene.etcd, partial(etcd_puts, scene), has, new))
    writers: dict[Interface, Callable[[Data], object]] = {
        consul: partial(in_consul, "set"),
        cli: lambda data: cli("txn", "-", input=encode({"success": data.puts()})),
        **{
            db: lambda data, db=db: db("txn", txn={"success": data.puts()})
            for db in scene.libraries
        },
    }
    for via, run in writers.items():
        yield Row(Work("transaction of puts", via, run, scene.has, new), puts)

    data = stored()
    [request] = txns([{"get": {"key": key}} for key in data.values])
    gets = Work(
        "transaction of gets",
        http,
        lambda _: http(request),
        lambda _, body: texts(it["get"] for it in json.loads(body)["results"]) == data.values,
    )
    yield Row(gets, raw_scan(scene, data))
    yield Row(
        reading("get of many keys", cli, data, partial(cli, "-o", "json", "get", *data.values)),
        gets,
        3,
    )
    found = lambda _, body: is_in_consul(data, [it["KV"] for it in json.loads(body)["Results"]])
    yield Row(Work(gets.name, consul, lambda _: in_consul("get", data), found), gets)

    def deleting(name: str, via: Interface, run: Callable[[Data], object]) -> Work:
        return Work(name, via, run, scene.lacks, stored)

    deletes = deleting("transaction of deletes", http, lambda it: http.each(txns(it.deletes())))
    yield Row(deletes, puts)
    yield Row(deleting("del of many keys", cli, lambda it: cli("del", *it.values)), deletes, 3)
    deleters: dict[Interface, Callable[[Data], object]] = {
        http: lambda it: http(Request("DELETE", f"/scan/{it.prefix}")),
        consul: lambda it: consul(Request("DELETE", f"/v1/kv/{it.prefix}/?recurse")),
        cli: lambda it: cli("del", "--prefix", it.prefix),
        **{db: lambda it, db=db: db("delete_prefix", key=it.prefix) for db in scene.libraries},
    }
    for via, run in deleters.items():
        yield Row(deleting("delete a prefix", via, run), deletes)


def in_batches(scene: Scene, count: int) -> Iterator[Row]:
    http, data, new = scene.http, scene.store(scene.data(count)), partial(scene.data, count)
    gets = [{"get": {"key": key}} for key in data.values]

    def send(operations: object) -> bytes:
        return http(Request("POST", "/batch", {"operations": operations}))

    def has_values(_: None, body: bytes) -> bool:
        return texts(it["get"] for it in json.loads(body)["results"]) == data.values

    puts, name = raw_puts(scene, count), "batch of puts"
    yield Row(Work(name, http, lambda it: send(it.puts()), scene.has, new), puts, 2)
    for db in scene.libraries:
        run = lambda it, db=db: db("batch", operations=it.puts())
        yield Row(Work(name, db, run, scene.has, new), puts)
    txn = Work("transaction of gets", http, lambda _: http(txns(gets)[0]), has_values)
    name = "batch of gets"
    yield Row(Work(name, http, lambda _: send(gets), has_values), txn, 3)
    for db in scene.libraries:
        run = lambda _, db=db: db("batch", operations=gets)
        check = lambda _, rows: rows == [[text] for text in data.values.values()]
        yield Row(Work(name, db, run, check), txn)


def lists(scene: Scene, data: Data, yardstick: Work, target: float = 5) -> Iterator[Row]:
    """Lists the keys with the command line and the libraries."""
    cli, prefix = scene.cli, data.prefix
    as_json = partial(cli, "-o", "json", "scan", "--values", prefix)
    yield Row(reading("list as JSON", cli, data, as_json), yardstick, target)
    has_keys = lambda _, output: set(data.values) <= set(output.decode().split())
    as_table = Work("list as a table", cli, lambda _: cli("scan", "--values", prefix), has_keys)
    yield Row(as_table, yardstick, target)
    for db in scene.libraries:
        listing = Work(
            "list",
            db,
            lambda _, db=db: db("list", key=prefix),
            lambda _, values: values == data.values,
            # A mirror that has already started only prints the same result.
            overhead=lambda _, db=db: db("mirror", prefix, key=prefix),
        )
        yield Row(listing, yardstick, target)


def in_etcd(scene: Scene, data: Data) -> Work:
    def before() -> Data:
        etcd_puts(scene, data)
        return data

    return Work("range", scene.etcd, partial(etcd_scan, scene), is_in_etcd, cache(before))


def documents(scene: Scene, count: int) -> Iterator[Row]:
    """Values of this size are stored apart from their keys."""
    data = scene.store(scene.data(count, 500))
    yield Row(raw_scan(scene, data, name="scan of 500 bytes each"), in_etcd(scene, data))


def scans(scene: Scene, count: int) -> Iterator[Row]:
    http, consul, data = scene.http, scene.consul, scene.store(scene.data(count))
    raw = raw_scan(scene, data)

    def in_all(_: None, pages: list[bytes]) -> bool:
        return texts(it for page in pages for it in json.loads(page)["items"]) == data.values

    yield Row(raw, in_etcd(scene, data))
    path = f"/scan/{data.prefix}?values=true"
    yield Row(Work("scan in pages", http, lambda _: scene.pages(path), in_all), raw)
    recurse = Work(
        "?recurse",
        consul,
        lambda _: consul(get(f"/v1/kv/{data.prefix}/?recurse")),
        lambda _, body: is_in_consul(data, json.loads(body)),
    )
    yield Row(recurse, raw)
    keys = Work(
        "?keys",
        consul,
        lambda _: consul(get(f"/v1/kv/{data.prefix}/?keys")),
        lambda _, body: json.loads(body) == sorted(data.values),
    )
    yield Row(keys, raw)
    yield from lists(scene, data, raw, 2)


def folders(scene: Scene, count: int) -> Iterator[Row]:
    http, consul, cli, data = scene.http, scene.consul, scene.cli, scene.store(scene.data(count))
    paths = [f"{data.prefix}/{number}/" for number in range(10)]

    def repeated(name: str, via: Http, requests: list[Request], check: Callable[..., bool]) -> Work:
        run = lambda _: via.each(requests * REPEATS)
        return Work(name, via, run, lambda _, bodies: check(json.loads(bodies[-1])))

    firsts = [get(f"/scan/{path[:-1]}?limit=1") for path in paths]
    has_ten = lambda page: [it["name"] for it in page["children"]] == [*"0123456789"]
    ls = repeated("/ls of ten folders", http, [get(f"/ls/{data.prefix}")], has_ten)
    yield Row(ls, repeated("a key of each", http, firsts, lambda page: len(page["items"]) == 1))
    separated = get(f"/v1/kv/{data.prefix}/?keys&separator=/")
    yield Row(repeated("?keys&separator=/", consul, [separated], lambda it: it == paths), ls)

    wide = scene.store(scene.data(count // 10, folders=1))
    folder, raw, name = f"{wide.prefix}/0", raw_scan(scene, wide), "/ls of a tenth of the keys"

    def has_all(_: None, children: Iterable[dict[str, str]]) -> bool:
        return {f"{folder}/{it['name']}" for it in children} == set(wide.values)

    in_pages = lambda _, pages: has_all(_, (c for it in pages for c in json.loads(it)["children"]))
    yield Row(Work(name, http, lambda _: scene.pages(f"/ls/{folder}?limit=1000"), in_pages), raw)
    listing = lambda _: cli("-o", "json", "ls", folder)
    yield Row(Work(name, cli, listing, lambda _, output: has_all(_, lines(output))), raw)


CASES = [
    Case("transactions", transactions, (200, 2000)),
    Case("batches", in_batches, (200, 2000)),
    Case("scans", scans, (5000, 50_000)),
    Case("documents", documents, (5000, 50_000)),
    Case("folders", folders, (10_000, 100_000)),
]
