"""Real kvs processes on the hosts of network.py, and ways to wait for them."""

import http.client
import json
import os
import re
import shutil
import struct
import subprocess
import time
from pathlib import Path

from .network import Internet, Unavailable

GOSSIP, PEER, HTTP = 7946, 7947, 8080
PATIENCE = 90  # seconds; long enough for a busy machine, and to show by how much a target is missed
DOWN = r"member .* is down"  # the case `killed` checks that nodes still log this
CONNECTED = r"connected to the hub"  # and `hub-dies` checks this
EVERYTHING = ("--write", "")


class Failure(Exception):
    """A case cannot continue."""


def expect(condition, problem):
    if not condition:
        raise Failure(problem)


def endpoint(address, port):
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def values(prefix, count, size):
    """Random bytes, so that compression cannot flatter a result."""
    return {f"{prefix}/{number}": os.urandom(size) for number in range(count)}


class Node:
    """A `kvs serve` with default settings, whose HTTP API is on its host's loopback interface."""

    def __init__(self, cluster, name, host, settings):
        self.cluster, self.name, self.host, self.process = cluster, name, host, None
        self.log, self.settings, self.environment = cluster.home / f"{name}.log", dict(settings), {}
        self.tls = None  # the client's context, if the node serves HTTPS
        cluster.nodes.append(self)

    def start(self):
        command = [self.cluster.binary, "serve", *self.arguments()]
        if self.settings:
            config = self.cluster.home / f"{self.name}.toml"
            config.write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in self.settings.items()))
            command += ["--config", config]
        options = dict(self.cluster.options)
        options["env"] = {**options["env"], **self.environment}
        with self.host.entered(), open(self.log, "a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, **options)
        return self

    def stop(self, kill=False):
        process, self.process = self.process, None
        process.kill() if kill else process.terminate()
        process.wait(PATIENCE)

    def kvs(self, *arguments):
        with self.host.entered():
            return self.cluster.kvs(*arguments)

    def request(self, method, path, body=None, headers=()):
        """Returns the status and body. The status is None if the node is not listening yet."""
        connection = http.client.HTTPConnection("127.0.0.1", HTTP, timeout=PATIENCE)
        try:
            with self.host.entered():
                connection.connect()
            if self.tls:
                connection.sock = self.tls.wrap_socket(connection.sock, server_hostname=self.name)
            connection.request(method, path, body, dict(headers))
            response = connection.getresponse()
            return response.status, response.read()
        except ConnectionRefusedError:
            return None, b""
        finally:
            connection.close()

    def is_ready(self):
        return self.request("GET", "/health/ready")[0] == 200

    def write(self, data, query=""):
        for key, value in data.items():
            status, body = self.request("PUT", f"/kv/{key}{query}", value)
            expect(status in (200, 201, 204), f"{self.name} refused a write: {status} {body}")
        return data

    def has(self, data):
        # Later keys tend to arrive last, so most polls end after one request.
        keys = reversed(list(data))
        return all(self.request("GET", f"/kv/{key}") == (200, data[key]) for key in keys)

    def get(self, path):
        status, body = self.request("GET", path)
        return json.loads(body) if status == 200 else {}

    def status(self):
        return self.get("/cluster")

    def logged(self, pattern):
        return len(re.findall(pattern, self.log.read_text()))


class Member(Node):
    def __init__(self, cluster, name, host, seeds, listen, settings):
        own = {
            "node.name": name,
            "node.data_dir": name,
            "gossip.key_file": "gossip.key",
            "gossip.seeds": [endpoint(seed, GOSSIP) for seed in seeds],
            "peer.ca": "ca.pem",
            "peer.cert": f"{name}.pem",
            "peer.key": f"{name}-key.pem",
        }
        super().__init__(cluster, name, host, {**own, **settings})
        self.set_addresses("listen", listen)
        cluster.kvs("cert", "node", "--dir", ".", name)

    def set_addresses(self, kind, address):
        self.settings[f"gossip.{kind}"] = endpoint(address, GOSSIP)
        self.settings[f"peer.{kind}"] = endpoint(address, PEER)

    def arguments(self):
        return []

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

    def arguments(self):
        return ["--join", self.join, "--data-dir", self.name]

    def uplink(self):
        return self.status().get("site", {})

    def is_joined(self):
        return self.uplink().get("connected")

    def complains(self, pattern):
        return re.search(pattern, self.uplink().get("error") or "")


class Cluster:
    def __init__(self, binary, home):
        self.binary, self.home, self.nodes, self.internet = binary, home, [], Internet()
        # Any other KVS_ variable could override a setting.
        environment = {k: v for k, v in os.environ.items() if k[:4] != "KVS_" or k == "KVS_LOG"}
        environment = {k: v for k, v in environment.items() if not k.lower().endswith("_proxy")}
        self.options = {"cwd": home, "env": environment, "stdin": subprocess.DEVNULL}
        self.exchanges = 0
        self.kvs("cert", "ca", "--dir", ".")
        self.kvs("gossip-key", "new", "--file", "gossip.key")

    def kvs(self, *arguments):
        command = [self.binary, *arguments]
        ended = subprocess.run(command, capture_output=True, timeout=PATIENCE, **self.options)
        said = (ended.stdout + ended.stderr).decode().strip()
        expect(ended.returncode == 0, f"{said}\n`kvs {arguments[0]}` failed")
        return ended.stdout

    def start(self, name, seeds=(), listen=None, settings=(), **link):
        """Starts a member on a new host. It listens on the host's address by default."""
        host = self.internet.host(**link)
        return Member(self, name, host, seeds, listen or host.address, dict(settings)).start()

    def add_site(self, name, member, hubs=(), scope=EVERYTHING, settings=(), **link):
        """Registers a site and gives it a new host, but does not start it."""
        join = self.home / f"{name}.join"
        join.touch(0o600)
        join.write_bytes(member.kvs("site", "add", name, *scope, *(f"--hub={h}" for h in hubs)))
        return Site(self, name, self.internet.host(**link), join, settings)

    def start_sites(self, count, member, **options):
        return [self.add_site(f"site{n + 1}", member, **options).start() for n in range(count)]

    def wrong_clock(self, seconds):
        """Returns the environment of a process whose clock is ahead by `seconds`."""
        if not shutil.which("cc"):
            raise Unavailable("a C compiler is missing")
        source, library = Path(__file__).parent.parent / "support/skew.c", self.home / "skew.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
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
        while not condition():
            self.check_running()
            waited = time.monotonic() - began
            expect(waited < limit, f"not within {limit:.0f} s: {what}")
            # Polling less often as time passes spares the cores, and errs by about 2 %.
            time.sleep(min(0.02 + waited / 50, 0.5))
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
