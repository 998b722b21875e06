"""Real NATS servers on the hosts of network.py, with one key-value bucket, for comparison.

Each syncs every write, as kvs does. All other settings are the defaults.
"""

import json
import shutil
import socket
import uuid

from rig.nodes import PATIENCE, eventually, request

from .network import Unavailable

CLIENTS, ROUTES, LEAVES, MONITOR = 4222, 6222, 7422, 8222
BUCKET = {"name": "KV_b", "max_msgs_per_subject": 9, "allow_direct": True, "discard": "new"}
ORIGIN = {**BUCKET, "subjects": ["$KV.b.>"]}


class Connection:
    """Makes one request at a time. Each new connection's subscription crosses the slow link."""

    def __init__(self, host):
        with host.entered():
            self.socket = socket.create_connection(("127.0.0.1", CLIENTS))
        self.reader, self.inbox = self.socket.makefile("rb"), uuid.uuid4().hex
        options = json.dumps({"verbose": False, "headers": True, "no_responders": True})
        self.socket.sendall(f"CONNECT {options}\r\nSUB {self.inbox} 1\r\n".encode())

    def ask(self, subject, body, timeout):
        self.socket.settimeout(timeout)
        self.socket.sendall(f"PUB {subject} {self.inbox} {len(body)}\r\n".encode() + body + b"\r\n")
        for line in self.reader:
            if line.startswith(b"PING"):
                self.socket.sendall(b"PONG\r\n")
            elif line.startswith((b"MSG", b"HMSG")):
                return self.reader.read(int(line.split()[-1]) + 2)[:-2]
        raise ConnectionResetError


class Server:
    """Has the methods of a kvs node that the cases with large values use."""

    revisions = {}  # of all written keys

    def __init__(self, cluster, name, host, domain, /, **settings):
        if not shutil.which("nats-server"):
            raise Unavailable("nats-server is missing")
        self.name, self.host, self.idle = name, host, []
        jetstream = {"store_dir": name, "domain": domain, "sync_interval": "always"}
        config = cluster.home / f"{name}.json"
        settings.update(server_name=name, jetstream=jetstream, http_port=MONITOR)
        config.write_text(json.dumps(settings))
        with host.entered(), open(cluster.home / f"{name}.log", "a") as log:
            self.process = cluster.spawn(["nats-server", "-c", config], stdout=log, stderr=log)
        cluster.nodes.append(self)

    def ask(self, subject, body=b"", timeout=PATIENCE):
        """Returns the reply with its headers, which is empty if the server has not answered."""
        try:
            try:
                connection = self.idle.pop()
            except IndexError:
                connection = Connection(self.host)
            reply = connection.ask(subject, body, timeout)
        except OSError:
            return b""
        self.idle.append(connection)
        return reply

    def create(self, bucket):
        """Creates the bucket, and returns its description."""

        def attempt():
            reply = self.ask("$JS.API.STREAM.CREATE.KV_b", json.dumps(bucket).encode(), timeout=5)
            return b'"config"' in reply and json.loads(reply)

        return eventually(f"{self.name} creates the bucket", attempt)

    def write(self, data):
        for key, value in data.items():
            # A cluster refuses writes during an election.
            self.revisions[key] = eventually(f"{key} is written", lambda: self.put(key, value))
        return data

    def put(self, key, value):
        """Returns the new revision, unless the write has failed."""
        reply = self.ask("$KV.b." + key.replace("/", "."), value)
        return reply.startswith(b"{") and json.loads(reply).get("seq")

    def has(self, data):
        """Asks for the state of this server's copy. A get could be answered across the slow link."""
        with self.host.entered():
            accounts = request(MONITOR, "GET", "/jsz?streams=true").json().get("account_details", [])
        stored = [it["state"]["last_seq"] for a in accounts for it in a.get("stream_detail", [])]
        return max(stored, default=0) >= max(self.revisions[key] for key in data)


def slow_leaf(cluster, upload, **link):
    """Returns a hub and a leaf node on a slow link. One has the bucket, and the other a mirror."""
    hub = Server(cluster, "hub", cluster.host(), "hub", leafnodes={"port": LEAVES})
    remotes = [{"url": f"nats://{hub.host.address}:{LEAVES}"}]
    leaf = Server(cluster, "leaf", cluster.host(**link), "leaf", leafnodes={"remotes": remotes})
    writer, reader = (leaf, hub) if upload else (hub, leaf)
    writer.create(ORIGIN)
    mirror = {"name": "KV_b", "external": {"api": f"$JS.{writer.name}.API"}}
    reader.create({**BUCKET, "mirror": mirror})
    cluster.spread(writer.write({"ready": b"yes"}))
    return hub, leaf


def distant_servers(cluster, **link):
    """Starts a cluster with three replicas of the bucket, and returns the bucket's leader."""
    hosts = [cluster.host(**link) for _ in range(3)]
    routes = {"name": "c", "port": ROUTES, "routes": [f"nats://{h.address}:{ROUTES}" for h in hosts]}
    servers = {
        f"n{n}": Server(cluster, f"n{n}", host, "c", cluster=routes) for n, host in enumerate(hosts)
    }
    leader = servers[servers["n0"].create({**ORIGIN, "num_replicas": 3})["cluster"]["leader"]]
    cluster.spread(leader.write({"ready": b"yes"}))
    return leader
