"""The sample Caddy configuration, in front of three nodes that use HTTPS and tokens."""

import json
import random
import re
import socket
import ssl
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPSConnection
from pathlib import Path
from threading import Event, Thread
from uuid import uuid4

import pytest
from rig import PATIENCE, Cluster, eventually, free_port
from rig.nodes import Response
from rig.skipping import skip

PATH = "deploy/examples/proxy/Caddyfile"
SAMPLE = Path(__file__).parents[3].joinpath(PATH).read_text()


class Caddy:
    """Runs the sample with the addresses of `cluster`, and verifies the nodes with the file `ca`."""

    def __init__(self, cluster, ca="ca.pem", retry_for=PATIENCE):
        self.cluster, self.port, home = cluster, free_port(), cluster.home
        self.url = f"https://localhost:{self.port}"
        # This stands in for the public CA that signs the proxy's own certificate.
        cluster.kvs("cert", "ca", "--dir", "public")
        cluster.kvs("cert", "node", "--dir", "public", "--host", "localhost", "proxy")
        self.tls = ssl.create_default_context(cafile=home / "public/ca.pem")
        server = f"{self.url} {{\nbind 127.0.0.1\ntls public/proxy.pem public/proxy-key.pem"
        text = SAMPLE.replace("kvs.example.org {", server).replace("/etc/caddy/kvs-ca.pem", ca)
        text = re.sub(r"10\.0\.0\.(\d):8080", lambda n: cluster.nodes[int(n[1]) - 1].address, text)
        # On a busy machine, Caddy must not take a slow node for dead.
        text = re.sub(r"health_timeout \S+", f"health_timeout {PATIENCE}s", text)
        text = re.sub(r"lb_try_duration \S+", f"lb_try_duration {retry_for}s", text)
        (home / "Caddyfile").write_text("{\nadmin off\nauto_https off\n}\n" + text)
        homes = dict.fromkeys(["HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"], str(home))
        cluster.start_server(["caddy", "run"], self.port, homes)

    @contextmanager
    def send(self, method, path, body=None, headers=None, source="127.0.0.1"):
        usual = {"authorization": f"Bearer {self.cluster.admin}"} if self.cluster.admin else {}
        options = {"context": self.tls, "timeout": PATIENCE, "source_address": (source, 0)}
        with closing(HTTPSConnection("localhost", self.port, **options)) as connection:
            connection.request(method, path, body, {**usual, **(headers or {})})
            yield connection

    @contextmanager
    def open(self, *arguments, **options):
        with self.send(*arguments, **options) as connection:
            yield connection.getresponse()

    def request(self, *arguments, **options):
        with self.open(*arguments, **options) as response:
            return Response(response.status, response.read(), response.headers)

    def put(self, path, body):
        return self.request("PUT", path, body, {"content-type": "application/json"}).status


@pytest.fixture
def cluster(request):
    if "adapt" not in subprocess.getoutput("caddy help"):
        skip(PATH, "Caddy 2 is not installed")
    with Cluster("n1", "n2", "n3", tokens=True, settings=getattr(request, "param", None)) as cluster:
        for node in cluster.nodes:
            node.use_tls("kvs.example.org")
        cluster.start()
        yield cluster


@pytest.fixture
def caddy(cluster):
    caddy = Caddy(cluster)
    # Reads and writes have separate health checks.
    eventually("Caddy forwards", lambda: caddy.request("GET", "/health/ready").status == 200)
    eventually("Caddy forwards writes", lambda: caddy.put("/kv/ready", "1") in (200, 201))
    return caddy


def test_nothing_is_forwarded_to_a_node_from_another_ca(cluster):
    # The nodes' certificates have the right name, so only the CA is wrong.
    caddy = Caddy(cluster, ca="public/ca.pem", retry_for=1)
    assert caddy.request("GET", "/health/live").status in (502, 503)


def test_a_request_needs_a_token(caddy):
    caddy.cluster.admin = ""
    assert caddy.request("GET", "/kv/doc").status == 401


def test_an_etag_works_in_a_conditional_write(caddy):
    # Caddy would not compress a short value.
    assert caddy.put("/kv/doc", json.dumps("x" * 2000)) == 201
    tag = caddy.request("GET", "/kv/doc", headers={"accept-encoding": "gzip"}).headers["etag"]
    assert caddy.request("PUT", "/kv/doc", "2", {"if-match": tag}).status == 200


def test_no_increment_from_eight_addresses_is_lost(caddy):
    def swap(source):
        found = caddy.request("GET", "/cas/counter", source=source).json()
        body = json.dumps({"expected": {"uuid": found["uuid"]}, "data": found["data"] + 1})
        return caddy.request("POST", "/cas/counter", body, source=source).status == 200

    def increment(source):
        for _ in range(8):
            eventually(f"a swap from {source} succeeds", lambda: swap(source))

    assert caddy.put("/kv/counter", "0") == 201
    for node in caddy.cluster.nodes:
        node.reads("counter", "0")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(increment, [f"127.0.0.{n}" for n in range(11, 19)]))
    assert caddy.request("GET", "/kv/counter").json() == 64


def test_watch_events_are_not_buffered(caddy):
    with caddy.open("GET", "/watch/live/") as events:
        assert caddy.put("/kv/live/a", "1") == 201
        eventually("the event arrives", lambda: b"live/a" in events.readline())


def waiting_writes(node):
    return int(re.search(rb"^kvs_store_parked (\d+)", node.get("/metrics").body, re.M)[1])


def test_a_client_that_gives_up_does_not_get_the_lock(caddy):
    first = caddy.cluster.nodes[0]
    assert caddy.put("/kv/lock", '"holder"') == 201
    first.reads("lock", '"holder"')
    with caddy.send("PUT", "/kv/lock?wait=5m", "waiter", {"if-none-match": "*"}):
        eventually("it waits", lambda: waiting_writes(first))
    eventually("the wait ends", lambda: not waiting_writes(first))
    assert caddy.request("DELETE", "/kv/lock").status == 200
    assert caddy.request("GET", "/kv/lock").status == 404


class Cable:
    """Leads to a node. Unlike a dying process, it always stops listening before it hangs up."""

    def __init__(self, node):
        self.sockets = [socket.create_server(("127.0.0.1", 0))]
        self.address = f"127.0.0.1:{self.sockets[0].getsockname()[1]}"
        Thread(target=self.accept, args=[node.port], daemon=True).start()

    def accept(self, port):
        with suppress(OSError):
            while True:
                ends = [self.sockets[0].accept()[0], socket.create_connection(("127.0.0.1", port))]
                self.sockets += ends
                for pair in [ends, ends[::-1]]:
                    Thread(target=self.copy, args=pair, daemon=True).start()

    def copy(self, source, target):
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)

    def cut(self):
        for one in self.sockets:
            with one, suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)


def test_a_delete_whose_node_dies_is_not_repeated_on_another(cluster):
    first, second, _ = cluster.nodes
    cable = Cable(first)
    first.address = cable.address
    caddy = Caddy(cluster)
    # Only the second node has the key, so the delete waits on the first.
    first.cut()
    second.put("/kv/doc", "1")
    # Go repeats a request only if its connection has been used before.
    is_written = lambda: caddy.put("/kv/other", "1") < 300 and first.get("/kv/other").status == 200
    eventually("Caddy writes to the first node", is_written)
    headers = {"if-match": "*", "idempotency-key": str(uuid4())}
    with caddy.send("DELETE", "/kv/doc?wait=5m", None, headers) as connection:
        eventually("it waits", lambda: waiting_writes(first))
        cable.cut()
        assert connection.getresponse().status == 502
    assert second.get("/kv/doc").status == 200


def test_a_site_syncs(caddy):
    cluster = caddy.cluster
    assert caddy.put("/kv/doc", "1") == 201
    access = ["--url", caddy.url, "--ca", "public/ca.pem", "--token", cluster.admin]
    join = cluster.kvs(*access, "site", "add", "shop", "--read", "doc", "--hub", caddy.url)
    cluster.start_site("shop", join).reads("doc", "1")


def test_retries_last_until_the_next_health_check():
    def millis(setting):
        number, unit = re.search(rf"\t{setting} (\d+)(m?s)", SAMPLE).groups()
        return int(number) * {"ms": 1, "s": 1000}[unit]

    assert millis("lb_try_duration") > millis("health_interval")


@pytest.mark.long
def test_restarts_with_a_member_down_give_no_client_a_503(caddy):
    """This depends on how soon Caddy checks the node, so it needs a machine that is not overloaded."""
    first, second, last = caddy.cluster.nodes
    assert caddy.put("/kv/doc", "1") == 201
    second.reads("doc", "1")
    last.kill()
    statuses, is_done = Counter(), Event()

    def read():
        while not is_done.wait(0.01):
            statuses[caddy.request("GET", "/kv/doc").status] += 1

    with ThreadPoolExecutor(1) as pool:
        reader = pool.submit(read)
        try:
            for _ in range(15):
                first.stop()
                eventually(f"{first.name} is ready", first.start().is_ready)
                # Leave Caddy the time to return to this node, at another point of its interval.
                time.sleep(random.uniform(2, 4))
        finally:
            is_done.set()
    reader.result()
    print(statuses)
    assert set(statuses) == {200}


@pytest.mark.parametrize("cluster", [{"quorum.timeout": "5s"}], indirect=True, ids=["impatient"])
def test_the_last_node_serves_all_but_strong_keys(caddy):
    first, second, last = caddy.cluster.nodes
    assert caddy.put("/kv/doc", "1") == 201
    eventually("a strong write succeeds", lambda: caddy.put("/kv/strong/a", "1") in (200, 201))
    last.reads("doc", "1")
    second.kill()
    first.kill()
    for _ in range(50):
        assert caddy.request("GET", "/kv/doc").body == b"1"
    eventually("writes fail over", lambda: caddy.put("/kv/after", "1") in (200, 201))
    for _ in range(2):
        assert caddy.request("GET", "/kv/strong/a").status == 503
        assert caddy.request("GET", "/kv/doc").status == 200, "one client's error failed another"
