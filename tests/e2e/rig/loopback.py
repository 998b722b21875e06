"""Real kvs nodes on loopback for the tests of the page, the clients and third-party programs.

All UDP between the nodes passes through a relay, so a node can be cut off without root.
"""

import json
import os
import selectors
import signal
import socket
import ssl
import tempfile
import threading
from collections import deque
from pathlib import Path

from .nodes import BaseCluster, BaseNode, eventually

# With these settings, members notice an outage in about 4 seconds instead of 20. They then take a
# stall of the machine for an outage too, so the test must not rely on a member staying alive.
DETECTING_FAILURES = {"gossip.probe_period": "500ms"}


def binary():
    return os.path.abspath(os.environ["KVS_TEST_BIN"])


# A port stays free until its node starts, so the tests of all processes claim theirs by name.
CLAIMS = deque(maxlen=100)


def free_port(kind=socket.SOCK_STREAM):
    """Returns a port below the ephemeral range, so that it is still free after a restart."""
    while True:
        port = 10_000 + int.from_bytes(os.urandom(2), "big") % 10_000
        claim = socket.socket(socket.AF_UNIX)
        with socket.socket(socket.AF_INET, kind) as probe:
            try:
                claim.bind(f"\0kvs-test-port-{port}")
                probe.bind(("127.0.0.1", port))
                CLAIMS.append(claim)
                return port
            except OSError:
                claim.close()


class Relay:
    """Forwards datagrams and their replies, like a NAT. One thread serves all ports."""

    def __init__(self):
        self.selector = selectors.DefaultSelector()
        self.is_open = True
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def listen(self, on_datagram):
        listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        listener.bind(("127.0.0.1", 0))
        self.selector.register(listener, selectors.EVENT_READ, on_datagram)
        return listener

    def to(self, port, is_cut):
        """Returns an address that leads to `port`, unless `is_cut` holds for the two ports."""
        sockets = {}  # by sender

        def forward(data, sender):
            def reply(data, _):
                if not is_cut({sender[1], port}):
                    face.sendto(data, sender)

            if sender not in sockets:
                sockets[sender] = self.listen(reply)
            if not is_cut({sender[1], port}):
                sockets[sender].sendto(data, ("127.0.0.1", port))

        face = self.listen(forward)
        return f"127.0.0.1:{face.getsockname()[1]}"

    def run(self):
        while self.is_open:
            for ready, _ in self.selector.select(0.1):
                ready.data(*ready.fileobj.recvfrom(65536))

    def close(self):
        self.is_open = False
        self.thread.join()
        for registered in self.selector.get_map().values():
            registered.fileobj.close()
        self.selector.close()


class Node(BaseNode):
    def __init__(self, cluster, name, settings):
        port = free_port()
        self.address = f"127.0.0.1:{port}"
        self.url = f"http://{self.address}"
        self.udp_ports = []
        own = {"node.name": name, "node.data_dir": name, "http.listen": self.address}
        super().__init__(cluster, name, port, {**own, **settings})

    def start(self):
        super().start()
        eventually(f"{self.name} listens", lambda: self.get("/health/live").status == 200)
        return self

    def use_tls(self, *names):
        hosts = [f"--host={host}" for host in ["127.0.0.1", *names]]
        self.cluster.kvs("cert", "node", "--dir", ".", "--force", *hosts, self.name)
        self.settings["http.tls.cert"] = f"{self.name}.pem"
        self.settings["http.tls.key"] = f"{self.name}-key.pem"
        self.tls = ssl.create_default_context(cafile=self.cluster.home / "ca.pem")
        self.tls.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
        self.url = f"https://{self.address}"

    def kill(self):
        self.stop(kill=True)

    def cut(self):
        self.cluster.cut_ports.update(self.udp_ports)

    def heal(self):
        self.cluster.cut_ports.difference_update(self.udp_ports)

    def request(self, method, path, body=None, headers=None, token=None):
        """Sends the cluster's admin token, if it has one, unless `token` is given."""
        token = self.cluster.admin if token is None else token
        credentials = {"authorization": f"Bearer {token}"} if token else {}
        return super().request(method, path, body, {**credentials, **(headers or {})})

    def get(self, path, **options):
        return self.request("GET", path, **options)

    def put(self, path, body="", content_type="text/plain", **options):
        response = self.request("PUT", path, body, {"content-type": content_type}, **options)
        assert response.status in (200, 201), response
        return response

    def reads(self, key, value):
        eventually(
            f"{self.name} reads {key}", lambda: self.get(f"/kv/{key}").body == value.encode()
        )


class Uplink:
    """A site's way to a hub's UDP port, which `is_cut` interrupts."""

    def __init__(self, hub):
        self.is_cut = False
        self.address = hub.cluster.relay.to(hub.udp_ports[-1], lambda _: self.is_cut)


class Cluster(BaseCluster):
    """A context manager for `names` that all vote. A single node runs without clustering.

    The timers whose expiry counts as a failure are generous, so that a stall of the machine changes
    no result. A test may shorten one through `settings` only if it is about that failure.
    """

    def __init__(self, *names, settings=None, tokens=False):
        self.directory = tempfile.TemporaryDirectory()
        super().__init__(binary(), Path(self.directory.name))
        self.relay = Relay()
        self.cut_ports = set()
        self.admin = ""
        settings = {"clustering_enabled": len(names) > 1, "quorum.timeout": "60s", **(settings or {})}
        if tokens:
            self.kvs("token", "key", "--file", "keys/ops.key")
            self.admin = self.token("admin")
            settings["auth.keys_dir"] = "keys"
        self.nodes = [Node(self, name, settings) for name in names]
        if len(names) > 1:
            self.connect()

    def connect(self):
        seeds = []
        for node in self.nodes:
            for door in ["gossip", "peer"]:
                port = free_port(socket.SOCK_DGRAM)
                node.udp_ports.append(port)
                node.settings[f"{door}.listen"] = f"127.0.0.1:{port}"
                node.settings[f"{door}.advertise"] = self.relay.to(port, self.cut_ports.intersection)
            seeds.append(node.settings["gossip.advertise"])
            node.settings = {
                **self.certify(node.name),
                "gossip.seeds": seeds,
                "gossip.probe_period": "3s",
                "sync.interval": "2s",
                "sync.bootstrap_wait": "2s",
                **node.settings,
            }

    def __enter__(self):
        return self

    def start(self):
        """Starts all nodes, waits until they serve and vote, and returns them."""
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            eventually(f"{node.name} is ready", node.is_ready)
        others = lambda: self.nodes[0].get("/cluster").json()["members"]
        reached = lambda: sum(bool(member.get("connected")) for member in others())
        eventually("the founder reaches all members", lambda: reached() >= len(self.nodes) - 1)
        founding = {"voters": [node.name for node in self.nodes[:3]], "init": True, "force": True}
        assert self.nodes[0].put("/quorum", json.dumps(founding)).status == 200
        for node in self.nodes:
            votes = lambda: {voter["state"] for voter in node.get("/quorum").json()["voters"]}
            eventually(f"{node.name} sees all voters", lambda: votes() == {"voting"})
        return self.nodes

    def start_site(self, name, join):
        site = Node(self, name, {})
        del site.settings["node.name"]
        site.environment["KVS_JOIN"] = join
        return site.start()

    def start_server(self, command, port, env=None):
        """Starts another program, such as a proxy, and waits until it listens on `port`."""
        with open(self.home / f"{command[0]}.log", "a") as log:
            process = self.spawn(command, env, stdout=log, stderr=log)

        def listens():
            assert process.poll() is None, Path(log.name).read_text()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        eventually(f"{command[0]} listens", listens)

    def add_unused_sites(self, count):
        for number in range(count):
            scope = {"read": ["config"], "write": [f"shops/{number}"]}
            site = json.dumps({"public_key": os.urandom(32).hex(), **scope})
            self.nodes[0].put(f"/sites/shop-{number}", site, "application/json")

    def __exit__(self, failure, *_):
        for process in self.processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        self.relay.close()
        logs = {log.name: log.read_text(errors="replace") for log in self.home.glob("*.log")}
        self.directory.cleanup()
        for name, text in logs.items():
            if failure:
                print(f"--- {name}", *text.splitlines()[-8:], sep="\n")
            assert "panicked" not in text, text

    def token(self, *scopes, sub="test", expires="1h"):
        options = [word for scope in scopes for word in ["--scope", scope]]
        return self.kvs(
            "token", "new", "--key", "keys/ops.key", "--sub", sub, "--expires", expires, *options
        )
