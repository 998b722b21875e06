"""Real kvs processes on the hosts of network.py, and ways to wait for them."""

import json
import os
import re
import shutil
import struct
import subprocess
import time
from pathlib import Path

from rig.nodes import PATIENCE, BaseCluster, BaseNode, Failure, eventually, expect

from .network import Internet, Unavailable

GOSSIP, PEER, HTTP = 7946, 7947, 8080
DOWN = r"member .* is down"  # the case `killed` checks that nodes still log this
CONNECTED = r"connected to the hub"  # and `hub-dies` checks this
EVERYTHING = ("--write", "")


def endpoint(address, port):
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def values(prefix, count, size):
    """Random bytes, so that compression cannot flatter a result."""
    return {f"{prefix}/{number}": os.urandom(size) for number in range(count)}


class Node(BaseNode):
    """A node with default settings on a host of its own."""

    def __init__(self, cluster, name, host, settings):
        super().__init__(cluster, name, HTTP, settings)
        self.host = host
        cluster.nodes.append(self)

    def entered(self):
        return self.host.entered()

    def kvs(self, *arguments):
        with self.host.entered():
            return self.cluster.kvs(*arguments)

    def write(self, data, query=""):
        for key, value in data.items():
            status, body, _ = self.request("PUT", f"/kv/{key}{query}", value)
            expect(status in (200, 201, 204), f"{self.name} refused a write: {status} {body}")
        return data

    def has(self, data):
        # Later keys tend to arrive last, so most polls end after one request.
        keys = reversed(list(data))
        return all(self.request("GET", f"/kv/{key}")[:2] == (200, data[key]) for key in keys)

    def has_keys(self, keys):
        """Takes one request. On a busy machine, `has` can take longer than what it is to time."""
        batch = json.dumps({"operations": [{"get": {"key": key}} for key in keys]})
        response = self.request("POST", "/batch", batch, {"Content-Type": "application/json"})
        return not any("error" in result for result in response.json()["results"])

    def get(self, path):
        response = self.request("GET", path)
        return response.json() if response.status == 200 else {}

    def status(self):
        return self.get("/cluster")

    def logged(self, pattern):
        return len(re.findall(pattern, self.log.read_text()))


class Member(Node):
    def __init__(self, cluster, name, host, seeds, listen, settings):
        own = {
            "node.name": name,
            "node.data_dir": name,
            "gossip.seeds": [endpoint(seed, GOSSIP) for seed in seeds],
            **cluster.certify(name),
        }
        super().__init__(cluster, name, host, {**own, **settings})
        self.set_addresses("listen", listen)

    def set_addresses(self, kind, address):
        self.settings[f"gossip.{kind}"] = endpoint(address, GOSSIP)
        self.settings[f"peer.{kind}"] = endpoint(address, PEER)

    def is_joined(self):
        return self.sees(node for node in self.cluster.running() if isinstance(node, Member))

    def members(self):
        """The other members by name."""
        listed = self.status().get("members", [])
        return {m["name"]: m for m in listed if m["name"] != self.name}

    def sees(self, nodes, state="alive"):
        members = self.members()
        return all(members.get(n.name, {}).get("state") == state for n in nodes if n is not self)


class Site(Node):
    def __init__(self, cluster, name, host, join, settings=()):
        super().__init__(cluster, name, host, settings)
        self.join = join
        self.arguments = ["--join", join, "--data-dir", name]

    def uplink(self):
        return self.status().get("site", {})

    def is_joined(self):
        return self.uplink().get("connected")

    def complains(self, pattern):
        return re.search(pattern, self.uplink().get("error") or "")


class Cluster(BaseCluster):
    def __init__(self, binary, home, internet=None):
        super().__init__(binary, home)
        self.internet = internet or Internet()
        self.exchanges = 0

    def compile(self, name, *options):
        """Builds tests/support/NAME.c, and returns the path of the result."""
        if not shutil.which("cc"):
            raise Unavailable("a C compiler is missing")
        source, built = Path(__file__).parents[2] / f"support/{name}.c", self.home / f"{name}.out"
        if not built.exists():
            subprocess.run(["cc", "-O1", *options, "-o", built, source], check=True)
        return built

    def host(self, round_trip=0, **link):
        """Adds a host whose link adds `round_trip` seconds to each round trip."""
        host = self.internet.host(**link)
        if round_trip:
            host.delay(round_trip, self.compile("delay"))
        return host

    def start(self, name, seeds=(), listen=None, settings=(), **link):
        """Starts a member on a new host. It listens on the host's address by default."""
        host = self.host(**link)
        return Member(self, name, host, seeds, listen or host.address, dict(settings)).start()

    def add_site(self, name, member, hubs=(), scope=EVERYTHING, settings=(), **link):
        """Registers a site and gives it a new host, but does not start it."""
        join = self.home / f"{name}.join"
        join.touch(0o600)
        join.write_text(member.kvs("site", "add", name, *scope, *(f"--hub={h}" for h in hubs)))
        return Site(self, name, self.host(**link), join, settings)

    def start_sites(self, count, member, **options):
        return [self.add_site(f"site{n + 1}", member, **options).start() for n in range(count)]

    def wrong_clock(self, seconds):
        """Returns the environment of a process whose clock is ahead by `seconds`."""
        library = self.compile("skew", "-shared", "-fPIC")
        (self.home / "skew").write_bytes(struct.pack("q", seconds * 1000))
        return {"LD_PRELOAD": str(library), "KVS_SKEW_FILE": str(self.home / "skew")}

    def start_hub(self, name="hub", **options):
        """Starts a member and waits until it serves."""
        hub = self.start(name, **options)
        self.wait(f"{name} serves", hub.is_ready)
        return hub

    def start_many(self, prefix, count, hub, **options):
        return [self.start(f"{prefix}{n + 1}", [hub.host.address], **options) for n in range(count)]

    def own_resolver(self):
        """Makes names resolve only from the returned file, which replaces /etc/hosts."""
        for name, text in [("hosts", "127.0.0.1 localhost\n"), ("nsswitch.conf", "hosts: files\n")]:
            (self.home / name).write_text(text)
            if os.path.exists(f"/etc/{name}"):
                subprocess.run(["mount", "--bind", self.home / name, f"/etc/{name}"], check=True)
        return self.home / "hosts"

    def running(self):
        return [node for node in self.nodes if node.process]

    def check_running(self):
        for node in self.running():
            status = node.process.poll()
            expect(status is None, f"{node.name} exited with status {status}")

    def wait(self, what, condition, limit=PATIENCE):
        """Returns the seconds until `condition` holds."""
        began = time.monotonic()
        eventually(what, lambda: condition() or self.check_running(), limit)
        return time.monotonic() - began

    def wait_each(self, what, items, condition, limit=PATIENCE):
        """Returns the seconds until `condition` has held for each item."""
        pending = list(items)

        def done():
            pending[:] = [item for item in pending if not condition(item)]
            return not pending

        return self.wait(what, done, limit)

    def formed(self):
        """Waits until all nodes serve, the members see each other, and the sites have a hub."""
        what = "every node serves and has joined"
        return self.wait_each(what, self.running(), lambda n: n.is_ready() and n.is_joined())

    def spread(self, data, nodes=None, limit=PATIENCE):
        """Waits until the nodes, or all running ones, have `data`."""
        what = f"{list(data)[-1]} arrives"
        return self.wait_each(what, nodes or self.running(), lambda node: node.has(data), limit)

    def exchange(self):
        """Writes at every running node. Returns the seconds until all have every write."""
        began, data = time.monotonic(), {}
        self.exchanges += 1
        self.wait_each("every node serves", self.running(), Node.is_ready)
        for node in self.running():
            data.update(node.write(values(f"exchange{self.exchanges}/{node.name}", 1, 100)))
        self.spread(data)
        return time.monotonic() - began

    def downs(self):
        """How often a member has declared another one down, or a site has reconnected."""
        return sum(node.logged(DOWN) + max(node.logged(CONNECTED) - 1, 0) for node in self.nodes)
