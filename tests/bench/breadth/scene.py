"""A cluster, its interfaces and its input."""

import json
import random
import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from types import SimpleNamespace
from typing import Any, TypeVar

from projects import Project
from rig import Cluster, eventually, free_port, request

from interfaces import Command, Http, Library
from wire import Request, get

T = TypeVar("T")
LIBRARIES = ["Python", "asyncio", "JavaScript", "Go", "Rust"]
TXN_KEYS = 2000
NDJSON = "application/x-ndjson"


@dataclass
class Data:
    """Keys under a prefix of their own, with their texts."""

    prefix: str
    values: dict[str, str]

    def puts(self) -> list[dict[str, Any]]:
        return [{"put": {"key": key, "text": text}} for key, text in self.values.items()]

    def deletes(self) -> list[dict[str, Any]]:
        return [{"delete": {"key": key}} for key in self.values]

    def is_in(self, output: bytes) -> bool:
        """Whether these are exactly the values in some lines of JSON."""
        return texts(lines(output)) == self.values


def base64(text: str) -> str:
    return b64encode(text.encode()).decode()


def lines(output: bytes) -> list[Any]:
    return [*map(json.loads, output.splitlines())]


def texts(envelopes: Iterable[Any]) -> dict[str, str]:
    return {it["key"]: it["text"] for it in envelopes if "key" in it}


def cursor(page: bytes) -> str:
    """Finds a page's `next` without parsing the page."""
    found = re.search(rb'"next":"([^"]*)"', page[-2000:])
    return found[1].decode() if found else ""


def batches(items: Sequence[T], size: int = TXN_KEYS) -> list[Sequence[T]]:
    return [items[first : first + size] for first in range(0, len(items), size)]


def txns(operations: Sequence[object]) -> list[Request]:
    return [Request("POST", "/txn", {"success": batch}) for batch in batches(operations)]


def scan(prefix: str, query: str = "") -> Request:
    return Request("GET", f"/scan/{prefix}?values=true{query}", accept=NDJSON)


class Scene:
    def __init__(self, cluster: Cluster, seed: str, projects: Callable[[str], Project]) -> None:
        self.cluster, self.nodes, self.draw = cluster, cluster.nodes, random.Random(seed)
        self.http, self.consul = Http("HTTP", self.nodes), Http("Consul", self.nodes)
        self.cli = Command("kvs", cluster, self.nodes, cluster.binary, "--version")
        self.libraries = [Library(name, cluster, self.nodes, projects) for name in LIBRARIES]

    def text(self, size: int = 100) -> str:
        return self.draw.randbytes(size // 2).hex()

    def data(self, count: int, size: int = 100, under: str = "", folders: int = 10) -> Data:
        """Makes new keys, in a random order."""
        prefix = under + self.text(8)
        keys = [f"{prefix}/{number % folders}/{self.text(16)}" for number in range(count)]
        return Data(prefix, {key: self.text(size) for key in keys})

    def changed(self, data: Data) -> Data:
        return Data(data.prefix, {key: self.text(len(old)) for key, old in data.values.items()})

    def write(self, operations: Sequence[dict[str, Any]]) -> None:
        """Writes as fast as the keys allow, and not on a connection that is being measured."""
        [first] = operations[0].values()
        key, http = first.get("key", ""), Http("", self.nodes)
        if key.startswith("strong/") and not key.startswith("strong/@"):
            puts = [it["put"] for it in operations]
            values = [it.get("data") or it["text"].encode() for it in puts]
            http.together(
                [*map(partial(Request, "PUT"), (f"/kv/{it['key']}" for it in puts), values)]
            )
        else:
            http.each(txns(operations))

    def store(self, data: Data) -> Data:
        self.write(data.puts())
        return data

    def read(self, prefix: str) -> list[Any]:
        return [it for it in lines(Http("", self.nodes)(scan(prefix))) if "key" in it]

    def pages(self, path: str) -> list[bytes]:
        pages = [self.http(get(path))]
        while after := cursor(pages[-1]):
            pages.append(self.http(get(f"{path}&after={after}")))
        return pages

    def has(self, data: Data, _result: object = None) -> bool:
        return texts(self.read(data.prefix)) == data.values

    def lacks(self, data: Data, _result: object = None) -> bool:
        return not self.read(data.prefix)

    @cached_property
    def etcd(self) -> Http:
        """As many members of etcd as there are nodes. The requests go to its JSON gateway."""
        peers = {node.name: f"http://127.0.0.1:{free_port()}" for node in self.nodes}
        members = ",".join(f"{name}={url}" for name, url in peers.items())
        servers = []
        for name, peer in peers.items():
            port = free_port()
            options = {
                "name": name,
                "initial-cluster": members,
                **dict.fromkeys(["listen-peer-urls", "initial-advertise-peer-urls"], peer),
                "listen-client-urls": f"http://127.0.0.1:{port}",
                "advertise-client-urls": f"http://127.0.0.1:{port}",
                "max-txn-ops": TXN_KEYS,
            }
            self.cluster.start_server(["etcd", *(f"--{k}={v}" for k, v in options.items())], port)
            servers.append(SimpleNamespace(port=port, process=self.cluster.processes[-1]))
        for server in servers:
            eventually(
                "etcd serves", lambda it=server: request(it.port, "GET", "/health")[0] == 200
            )
        return Http("etcd", servers)


@contextmanager
def open_scene(nodes: int, seed: str, projects: Callable[[str], Project]) -> Iterator[Scene]:
    names = [f"n{number}" for number in range(nodes)]
    with Cluster(*names, settings={"backup.dir": "backups"}) as cluster:
        cluster.start()
        yield Scene(cluster, seed, projects)
