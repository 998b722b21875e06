#!/usr/bin/env python3
"""Measures the ordered log, and prints tables. tests/bench/README.md describes the method.

  drain   one consumer of many writers, and what its acknowledged entries add to a poll
  lan     the way from an offline site to the consumer, beside a NATS leaf node
  slow    the same at 1 Mbit/s

Requires urllib3, nats-py, nats-server, a C compiler, and what tests/e2e/links.py requires.
"""

import argparse
import asyncio
import http.client
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol

ROOT = Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True  # keeps the source tree clean
sys.path[:0] = [str(ROOT / "tests/e2e"), str(ROOT / "src/clients/python")]

# ruff: noqa: E402
import nats
from common import Sale, cpu_time, encode, make_sales, row, table
from kvs_client import Client
from links.cases import WAN
from links.nats import CLIENTS, LEAVES, Server
from links.network import Host, Internet, Namespace
from links.nodes import HTTP, Cluster, Node
from nats.js.api import AckPolicy, ConsumerConfig
from rig.nodes import PATIENCE, eventually, expect

URL = f"http://127.0.0.1:{HTTP}"  # of every node, in its own namespace
PAGE = 1000
FEW = 10  # entries for each writer in a short backlog
POLLS, POLL_SECONDS = 200, 3  # a comparison of polls ends at whichever comes first
QUIET_BYTES, QUIET_SECONDS = 2000, 2  # a link with less traffic only carries heartbeats
LINKS: dict[str, dict[str, float]] = {"lan": {}, "slow": {"kbit": 1000, **WAN}}

Clusters = Callable[[], AbstractContextManager[Cluster]]


def cpu_seconds(*servers: Node | Server) -> list[float]:
    """The CPU time so far of each server, and then of this process."""
    return [*(cpu_time(server.process.pid) for server in servers), time.process_time()]


def growth(before: Sequence[float], after: Sequence[float]) -> list[float]:
    return [new - old for old, new in zip(before, after, strict=True)]


def records(node: Node, state: str) -> int:
    metrics = node.request("GET", "/metrics").body.decode()
    return int(re.findall(rf'^kvs_store_records{{\w+="{state}"}} (\d+)', metrics, re.M)[0])


@contextmanager
def new_cluster(binary: str, internet: Internet) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory() as home:
        cluster = Cluster(binary, Path(home), internet)
        try:
            yield cluster
        finally:
            for process in cluster.processes:
                process.kill()
                process.wait()


# --- one consumer of many writers -----------------------------------------------------------------


def fill(node: Node, writers: int, each: int) -> None:
    """Appends `each` entries for every writer. The writers take turns, as shops would."""
    appends = [
        {"append": {"prefix": f"sales/shop-{writer}", "data": sale}}
        for writer, sale in enumerate(make_sales(writers))
    ]
    body, headers = encode({"success": appends}), {"content-type": "application/json"}
    with ThreadPoolExecutor(2) as pool:
        for response in pool.map(
            lambda _: node.request("POST", "/txn", body, headers), range(each)
        ):
            expect(response.status == 200, f"an append failed: {response.body[:200]}")


def drain(node: Node) -> int:
    """Acknowledges all entries, and returns their number."""
    count = 0
    with node.entered():
        for entry in Client(URL).consume("sales", follow=False):
            expect(entry.value["total"] and not (entry.late or entry.missing), "a wrong entry")
            entry.ack()
            count += 1
    return count


def poll(connection: http.client.HTTPConnection, expected: int) -> float:
    """Returns the milliseconds for a poll, without the time to parse its answer."""
    began = time.perf_counter()
    connection.request("GET", f"/log/sales?limit={PAGE}")
    body = connection.getresponse().read()
    took = time.perf_counter() - began
    expect(len(json.loads(body)["entries"]) == expected, f"a wrong page: {body[:200]!r}")
    return took * 1000


def compare_polls(what: str, nodes: Sequence[Node], expected: int) -> None:
    """Polls a used and a new node in turns."""
    connections = [http.client.HTTPConnection("127.0.0.1", HTTP) for _ in nodes]
    for node, connection in zip(nodes, connections, strict=True):
        with node.entered():
            connection.connect()
    turns: list[list[float]] = []
    end = time.monotonic() + POLL_SECONDS
    while len(turns) < POLLS and time.monotonic() < end:
        turns.append([poll(connection, expected) for connection in connections])
    used, new = map(statistics.median, zip(*turns, strict=True))
    row(what, f"{used:.2f}", f"{new:.2f}", f"{used / new:.2f}", f"{turns[0][0]:.1f}")


def measure_polls(state: str, used: Node, new: Node, writers: int) -> None:
    state += f" ({records(used, 'dead'):,} left)"
    compare_polls(f"Empty log, {state}", [used, new], 0)
    for node in used, new:
        fill(node, writers, 1)
    page = min(writers, PAGE)
    compare_polls(f"Page of {page:,}, {state}", [used, new], page)
    drain(used)


def measure_rate(node: Node, writers: int, each: int) -> None:
    fill(node, writers, each)
    began, cpu = time.monotonic(), cpu_seconds(node)
    count = drain(node)
    rate, cpu = count / (time.monotonic() - began), growth(cpu, cpu_seconds(node))
    expect(count == writers * each, f"the consumer got {count} entries")
    row(f"{writers:,} × {each:,}", f"{rate:,.0f}", *(f"{s / count * 1e6:.1f}" for s in cpu))


def measure_drain(clusters: Clusters, writers: int, each: int) -> None:
    table("Writers × entries", "Entries a second", "Node's CPU, µs", "Consumer's CPU, µs")
    # A page then has many writers, and each has a cursor to read and to move.
    with clusters() as cluster:
        measure_rate(cluster.start_hub(), writers, FEW)
    with clusters() as cluster:
        node = cluster.start_hub()
        measure_rate(node, writers, each)

        table(
            "Poll, ms", f"After {writers * each:,}", "After none", "Ratio", "First poll after them"
        )
        with clusters() as other:
            measure_polls("tombstones kept", node, other.start_hub(), writers)
        node.stop()
        node.settings["storage.tombstones_kept"] = "1s"
        cluster.wait("the node serves", node.start().is_ready)
        cluster.wait("the tombstones are dropped", lambda: not records(node, "dead"), 5 * PATIENCE)
        with clusters() as other:
            measure_polls("tombstones dropped", node, other.start_hub(), writers)


# --- from an offline site to the consumer ---------------------------------------------------------


class Chain(Protocol):
    """A shop that is connected to its hub."""

    hub: Any
    shop: Any

    def start_shop(self) -> None:
        """Starts the shop's server on its old data."""

    def append(self, sales: Sequence[Sale]) -> None:
        """Stores each sale at the shop, with a request of its own."""

    def consume(self, count: int, book: Callable[[Sale], None]) -> None:
        """Books and acknowledges this many sales at the hub."""

    def is_done(self) -> bool:
        """Whether the shop has deleted all that it is going to."""


class Kvs:
    def __init__(self, cluster: Cluster, link: dict[str, float]) -> None:
        self.hub = cluster.start_hub()
        self.shop = cluster.add_site("shop-7", self.hub, scope=("--write", "sales/shop-7"), **link)
        self.start_shop()

    def start_shop(self) -> None:
        eventually("the site serves", self.shop.start().is_ready)

    def append(self, sales: Sequence[Sale]) -> None:
        with self.shop.entered():
            till = Client(URL)
            for sale in sales:
                till.append("sales/shop-7", sale)

    def consume(self, count: int, book: Callable[[Sale], None]) -> None:
        with self.hub.entered(), Client(URL).consume("sales") as entries:
            for _, entry in zip(range(count), entries, strict=False):
                book(entry.value)
                entry.ack()

    def is_done(self) -> bool:
        return not self.shop.get("/scan/sales/shop-7?limit=1")["items"]


class Nats:
    """A leaf node with a stream, which is the source of a stream on the hub."""

    def __init__(self, cluster: Cluster, link: dict[str, float], syncs: bool) -> None:
        self.hub = Server(cluster, "hub", cluster.host(), "hub", leafnodes={"port": LEAVES})
        leaf = {"remotes": [{"url": f"nats://{self.hub.host.address}:{LEAVES}"}]}
        self.new_shop = partial(
            Server, cluster, "shop", cluster.host(**link), "shop", leafnodes=leaf
        )
        self.start_shop()
        # The servers sync every write, unless a stream opts out.
        stream = {"name": "sales", "persist_mode": "default" if syncs else "async"}
        self.create(self.shop, {**stream, "subjects": ["sales.shop-7"]})
        eventually("the leaf connects", lambda: b"streams" in self.hub.ask("$JS.shop.API.INFO"))
        source = {"name": "sales", "external": {"api": "$JS.shop.API"}}
        self.create(self.hub, {**stream, "sources": [source]})

    @staticmethod
    def create(server: Server, stream: dict[str, Any]) -> None:
        reply = server.ask("$JS.API.STREAM.CREATE.sales", encode(stream))
        expect(b'"config"' in reply, f"{server.name} has not created the stream: {reply}")

    def start_shop(self) -> None:
        self.shop = self.new_shop()
        for server in self.hub, self.shop:
            eventually("NATS serves", lambda it=server: b"streams" in it.ask("$JS.API.INFO"))

    def append(self, sales: Sequence[Sale]) -> None:
        for sale in sales:
            reply = self.shop.ask("sales.shop-7", encode(sale))
            expect(b'"seq"' in reply and b'"error"' not in reply, f"a publish failed: {reply}")

    def consume(self, count: int, book: Callable[[Sale], None]) -> None:
        with self.hub.host.entered():
            asyncio.run(self.pull(count, book))

    @staticmethod
    async def pull(count: int, book: Callable[[Sale], None]) -> None:
        async with await nats.connect(f"nats://127.0.0.1:{CLIENTS}") as connection:
            config = ConsumerConfig(ack_policy=AckPolicy.ALL, max_ack_pending=-1)
            consumer = await connection.jetstream().pull_subscribe("", "office", "sales", config)
            left = count
            while left:
                # A fetch may wait for a full batch, which must not delay the first or last sale.
                size = 1 if left == count else min(left, PAGE)
                with suppress(asyncio.TimeoutError):
                    messages = await consumer.fetch(size)
                    for message in messages:
                        book(json.loads(message.data))
                    left -= len(messages)
                    await (messages[-1].ack() if left else messages[-1].ack_sync())

    def is_done(self) -> bool:
        return True


def received(namespace: Namespace, interface: str) -> int:
    """The bytes of all IP packets so far. The link's own counters leave out TCP."""
    [link] = json.loads(namespace.run(f"ip -json -statistics link show dev {interface}"))
    counts = link["stats64"]["rx"]
    return int(counts["bytes"] - 14 * counts["packets"])


def traffic(host: Host) -> list[int]:
    """The bytes that have gone up and down the host's link."""
    return [received(host.internet, host.port), received(host, "eth0")]


def is_quiet(host: Host) -> bool:
    before = traffic(host)
    time.sleep(QUIET_SECONDS)
    return sum(growth(before, traffic(host))) < QUIET_BYTES


def measure_backlog(name: str, chain: Chain, sales: list[Sale]) -> None:
    # One sale shows that the whole way works before the outage.
    chain.append(sales[:1])
    chain.consume(1, lambda _: None)
    eventually("the shop deletes the sale", chain.is_done)
    # After a restart, neither store has a connection that could outlast the outage.
    host = chain.shop.host
    chain.shop.process.terminate()
    chain.shop.process.wait()
    host.cut()
    chain.start_shop()
    chain.append(sales)

    booked: list[tuple[float, Sale]] = []
    sent, cpu = traffic(host), cpu_seconds(chain.shop, chain.hub)
    host.reconnect()
    began = time.monotonic()
    chain.consume(len(sales), lambda sale: booked.append((time.monotonic(), sale)))
    first, end = booked[0][0], time.monotonic()
    consumer_cpu = time.process_time() - cpu[-1]
    expect([sale for _, sale in booked] == sales, f"{name} has not delivered the sales in order")
    eventually("the shop deletes the sales", chain.is_done)
    eventually("the link falls quiet", lambda: is_quiet(host))
    cpu = [*growth(cpu, cpu_seconds(chain.shop, chain.hub))[:-1], consumer_cpu]
    row(
        name,
        *(f"{seconds:.2f}" for seconds in [first - began, end - first, end - began]),
        *(f"{size / len(sales):.1f}" for size in growth(sent, traffic(host))),
        " + ".join(f"{seconds:.2f}" for seconds in cpu),
    )


def measure_link(clusters: Clusters, link: str, backlog: int) -> None:
    sales = make_sales(backlog)
    size = statistics.mean(len(encode(sale)) for sale in sales)
    table(
        f"{link}: {backlog:,} sales of {size:.0f} bytes",
        *["Until the first, s", "First to last, s", "In all, s"],
        *["Bytes up for each", "Bytes down for each", "CPU of shop + hub + consumer, s"],
    )
    chains: dict[str, Callable[[Cluster, dict[str, float]], Chain]] = {
        "kvs": Kvs,
        "NATS, synced": partial(Nats, syncs=True),
        "NATS, not synced": partial(Nats, syncs=False),
    }
    for name, start in chains.items():
        with clusters() as cluster:
            measure_backlog(name, start(cluster, LINKS[link]), sales)


def main() -> None:
    parts = ["drain", *LINKS]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("binary", metavar="BINARY", type=os.path.abspath, help="the kvs binary")
    add("parts", metavar="PART", nargs="*", default=parts, help="what to measure (everything)")
    add("--entries", metavar="N", type=int, default=1_000_000, help="to drain (%(default)s)")
    add("--writers", metavar="N", type=int, default=1000, help="of those entries (%(default)s)")
    add("--backlog", metavar="N", type=int, default=10_000, help="at the site (%(default)s)")
    add("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args()
    if not set(options.parts) <= set(parts):
        parser.error(f"the parts are {', '.join(parts)}")
    if not 0 < options.writers <= options.entries or options.backlog < 1:
        parser.error("the sizes must be positive, with at least one entry for each writer")

    if not options.inside:
        # No traffic leaves these namespaces, and no process outlives them.
        os.environ["PATH"] += ":/usr/sbin:/sbin"
        command = ["unshare", *(["--user", "--map-root-user"] if os.geteuid() else [])]
        command += ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*command, sys.executable, *sys.argv, "--inside"])
    subprocess.run([options.binary, "--version"], check=True)
    if set(options.parts) & set(LINKS):
        subprocess.run(["nats-server", "--version"], check=True)
    clusters = partial(new_cluster, options.binary, Internet())
    for part in options.parts:
        if part == "drain":
            measure_drain(clusters, options.writers, options.entries // options.writers)
        else:
            measure_link(clusters, part, options.backlog)


if __name__ == "__main__":
    main()
