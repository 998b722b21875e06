"""The clients in src/clients and the programs in deploy/docs/CLIENTS.md, with TLS and tokens."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote

import pytest
from rig import PATIENCE, Cluster, Uplink, eventually

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
# Each command succeeds if the runtime is new enough.
PROBES = {"py": "true", "mjs": "node -e fetch", "go": "go doc sync/atomic.Int64"}
FAULTS = {
    "killed": lambda node: node.kill(),
    "frozen": lambda node: node.process.send_signal(signal.SIGSTOP),
    "cut off": lambda node: node.cut(),
}


@pytest.fixture(scope="module", params=PROBES)
def commands(request, tmp_path_factory):
    """Copies a client next to the programs, as a user would. Returns the commands that run them."""
    suffix = request.param
    if subprocess.run(PROBES[suffix], shell=True, capture_output=True).returncode:
        why = f"src/clients/kvs.{suffix}: its runtime is missing or too old"
        with open(os.environ.get("KVS_TEST_SKIPPED", os.devnull), "a") as skipped:
            print(why, file=skipped)
        pytest.skip(why)
    home = tmp_path_factory.mktemp(suffix)
    guide = (ROOT / "deploy/docs/CLIENTS.md").read_text()
    for name, program in re.findall(rf"```\w+ (\w+\.{suffix})\n(.*?)```", guide, re.S):
        (home / name).write_text(program)
    shutil.copy(HERE / f"driver.{suffix}", home)
    names = ["till", "worker", "driver"]
    if suffix != "go":
        shutil.copy(ROOT / f"src/clients/kvs.{suffix}", home)
        runtime = sys.executable if suffix == "py" else "node"
        return {name: [runtime, home / f"{name}.{suffix}"] for name in names}
    (home / "kvs").mkdir()
    shutil.copy(ROOT / "src/clients/kvs.go", home / "kvs")
    (home / "go.mod").write_text("module example\n\ngo 1.19\n")
    for name in names:
        subprocess.run(["go", "build", f"{name}.go"], cwd=home, check=True)
    return {name: [home / name] for name in names}


@pytest.fixture
def nodes():
    with Cluster("n1", "n2", "n3", tokens=True) as cluster:
        for node in cluster.nodes:
            node.use_tls()
        yield cluster.start()


class Program:
    def __init__(self, nodes, command, *arguments, **variables):
        cluster = nodes[0].cluster
        usual = {
            "KVS_URL": ",".join(node.url for node in nodes),
            "KVS_TOKEN": cluster.token("read:", "write:"),
            "KVS_CA": "ca.pem",
        }
        self.log = cluster.home / f"program-{len(cluster.processes)}.log"
        with open(self.log, "w") as log:
            self.process = cluster.spawn([*command, *arguments], usual | variables, stdout=log)

    def lines(self):
        return self.log.read_text().split("\n")[:-1]

    def prints(self, pattern):
        def matches():
            assert self.process.poll() is None, self.lines()
            return [line for line in self.lines() if re.fullmatch(pattern, line)]

        return eventually(f"it prints {pattern}", matches)[0]

    def finish(self):
        assert self.process.wait(PATIENCE) == 0
        return self.lines()


def test_the_till_in_the_guide_works_on_a_site_that_is_offline(commands):
    with Cluster("n1", "n2", tokens=True) as cluster:
        hub, _ = cluster.start()
        kvs = lambda *words: cluster.kvs("--url", hub.url, "--token", cluster.admin, *words)
        kvs("put", "config/price", "3", "--json")
        uplink = Uplink(hub)
        terms = ["--read", "config", "--write", "shops/7", "--hub", uplink.address]
        shop = cluster.start_site("shop", kvs("site", "add", "shop", *terms))
        shop.reads("config/price", "3")
        uplink.is_cut = True
        for total in ["3", "6"]:
            assert Program([shop], commands["till"], KVS_TOKEN="").finish() == [total]
        assert hub.get("/kv/shops/7/takings").status == 404
        uplink.is_cut = False
        hub.reads("shops/7/takings", "6")


@pytest.mark.parametrize("fault", FAULTS)
def test_the_worker_in_the_guide_outlives_its_first_node(commands, nodes, fault):
    first, second, _ = nodes
    first.put("/kv/config/stage", "green")
    worker = Program(nodes, commands["worker"])
    token = worker.prints(r"\d+ 3 green").split()[0]
    rival = Program(nodes, commands["worker"])
    FAULTS[fault](first)
    second.put("/kv/config/stage", "blue")
    worker.prints(".* blue")
    version = lambda: int(second.get("/kv/strong/leader").headers.get("kvs-timestamp", 0))
    before = eventually("the lock is held", version)
    eventually("the lock is renewed", lambda: version() > before)
    assert rival.lines() == []
    second.put("/kv/config/stage", "done")
    assert {line.split()[0] for line in worker.finish()} == {token}
    runs = [int(line.split()[1]) for line in worker.lines() + rival.finish()]
    assert runs == list(range(1, second.get("/kv/strong/runs").json() + 1))
    assert second.get("/kv/strong/leader").status == 404


def test_values_keep_their_form_and_no_update_is_lost(commands, nodes):
    driver = commands["driver"]
    odd = "a b/%2F?#+ü"
    assert Program(nodes, driver, "values", odd).finish() == ["ok"]
    assert nodes[0].get(f"/kv/{quote(odd)}/4").json() == {"n": [1]}

    before = nodes[0].put("/kv/text?ttl=1h", "", "application/yaml").json()
    programs = [Program(nodes, driver, "append", "text") for _ in range(6)]
    programs += [Program([node], driver, "append", "strong/text") for node in nodes * 2]
    assert all(program.finish() == ["ok"] for program in programs)
    assert nodes[0].get("/kv/strong/text").body == b"xxxxxx"
    after = nodes[0].get("/kv/text?format=envelope").json()
    assert (after["text"], after["content_type"]) == ("xxxxxx", "application/yaml")
    assert after["expires_at"] == before["expires_at"]

    for action in ["values", "append", "hold", "follow"]:
        stranger = Program(nodes, driver, action, "strong/x", KVS_TOKEN="")
        assert stranger.finish() == ["unauthenticated"]


@contextmanager
def losing_responses(node, meanwhile, statuses=(200, 201)):
    """Yields the URL of a proxy that passes a write on, calls `meanwhile`, and hangs up."""

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self):
            response = node.get(self.path)
            self.send_response(response.status)
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(response.body)

        def do_PUT(self):
            body = self.rfile.read(int(self.headers["content-length"]))
            headers = {name.lower(): value for name, value in self.headers.items()}
            assert node.request(self.command, self.path, body, headers).status in statuses
            meanwhile()

        do_POST = do_PUT

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_an_update_whose_response_is_lost_counts_once(commands, nodes):
    first, second, _ = nodes

    def append(key, meanwhile):
        first.put(f"/kv/{key}", "-")
        second.reads(key, "-")
        with losing_responses(first, lambda: meanwhile(key)) as url:
            urls = f"{url},{second.url}"
            [outcome] = Program(nodes, commands["driver"], "append", key, KVS_URL=urls).finish()
        return outcome, second.get(f"/kv/{key}").body

    def bury(key):
        second.reads(key, "-x")
        for _ in range(10):
            second.put(f"/kv/{key}", "later")

    assert append("a", lambda key: second.reads(key, "-x")) == ("ok", b"-x")
    assert append("b", bury) == ("outcome_unknown", b"later")
    assert append("strong/c", bury) == ("ok", b"later")


@pytest.mark.parametrize("seconds_fast", [90, -3600])
def test_the_clock_of_a_client_does_not_matter(commands, seconds_fast):
    with Cluster("n1", tokens=True) as cluster:
        # Go does not read the time through libc, so it is the node's clock that moves.
        library, offset = cluster.home / "skew.so", cluster.home / "offset"
        source = ROOT / "tests/support/skew.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        offset.write_bytes((-1000 * seconds_fast).to_bytes(8, sys.byteorder, signed=True))
        [node] = cluster.nodes
        node.environment = {"LD_PRELOAD": str(library), "KVS_SKEW_FILE": str(offset)}
        del node.settings["auth.keys_dir"]
        cluster.start()
        # The voters now turn away every uuid that is dated earlier.
        node.put("/quorum", '{"voters": ["n1"], "recover": true, "force": true}')
        append = [node], commands["driver"], "append", "strong/a"
        assert Program(*append).finish() == ["ok"]
        if seconds_fast > 0:
            with losing_responses(node, lambda: None, [400]) as url:
                assert Program(*append, KVS_URL=f"{url},{node.url}").finish() == ["outcome_unknown"]
        assert node.get("/kv/strong/a").body == b"x"


def test_a_mirror_shows_whole_transactions_and_outlasts_bad_values_and_tokens(commands):
    with Cluster("n1", tokens=True) as cluster:
        [node] = nodes = cluster.start()
        run = lambda *words, **variables: Program(nodes, commands["driver"], *words, **variables)
        puts = lambda keys: [{"put": {"key": key, "data": 1}} for key in keys]
        file = cluster.home / "token"
        file.write_text(cluster.token("read:app"))
        follower = run("follow", "app", KVS_TOKEN="", KVS_TOKEN_FILE=str(file))
        follower.prints("")
        keys = [f"app/{n}" for n in range(10)]
        absent = {"key": "app/0", "expected": {"absent": True}}
        create = json.dumps({"compare": [absent], "success": puts(keys)})
        assert run("txn", create).finish() == ["true", "ok"]
        assert run("txn", create).finish() == ["false", "ok"]
        follower.prints(" ".join(keys))
        assert len(follower.lines()) == 2

        node.put("/kv/app/bad")
        follower.prints(".* app/bad")
        cluster.kvs("--url", node.url, "--token", cluster.admin, "token", "revoke", file.read_text())
        node.put("/kv/app/good")
        many = json.dumps({"success": puts(f"a +ü/{n}" for n in range(1100))})
        with losing_responses(node, lambda: None) as url:
            assert run("txn", many, KVS_URL=f"{url},{node.url}").finish() == ["outcome_unknown"]
        assert run("count", "a +ü").finish() == ["1100", "ok"]
        file.write_text(cluster.token("read:app"))
        follower.prints(".* app/good")


def test_a_holder_learns_that_it_has_lost_its_lock(commands, nodes):
    with losing_responses(nodes[0], lambda: None) as url:
        urls = f"{url},{nodes[1].url}"
        robbed = Program(nodes, commands["driver"], "hold", "strong/l", KVS_URL=urls)
        token = int(robbed.prints(r"\d+"))
    cut_off = Program(nodes[2:], commands["driver"], "hold", "strong/l")
    nodes[0].request("DELETE", "/kv/strong/l")
    assert int(cut_off.prints(r"\d+")) > token
    nodes[2].cut()
    assert robbed.finish()[-1] == cut_off.finish()[-1] == "lock_lost"


def test_a_mirror_takes_the_keys_of_its_next_node_and_ends_with_its_token(commands, nodes):
    first, second, _ = nodes
    token = first.cluster.token("read:app")
    first.cut()
    first.put("/kv/app/a")
    second.put("/kv/app")
    second.put("/kv/app/b")
    follower = Program(nodes[:2], commands["driver"], "follow", "app", KVS_TOKEN=token)
    follower.prints("app/a")
    first.kill()
    follower.prints("app app/b")
    second.request("DELETE", "/kv/app/b")
    follower.prints("app")
    access = ["--url", second.url, "--ca", "ca.pem", "--token", second.cluster.admin]
    second.cluster.kvs(*access, "token", "revoke", token)
    assert follower.finish() == ["app/a", "app app/b", "app", "unauthenticated"]
