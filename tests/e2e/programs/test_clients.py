"""The clients in src/clients and the programs in deploy/docs/CLIENTS.md, with TLS and tokens."""

import json
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from decimal import Decimal
from urllib.parse import quote

import pytest
from callers import LIBRARIES, Program, start_caller
from faults import Proxy
from projects import ROOT, SUFFIXES, TOOLS, rust_example
from rig import DETECTING_FAILURES, PATIENCE, Cluster, Uplink, eventually
from rig.skipping import skip

FAULTS = {
    "killed": lambda node: node.kill(),
    "frozen": lambda node: node.freeze(),
    "cut off": lambda node: node.cut(),
}


@contextmanager
def three_nodes(settings=None):
    with Cluster("n1", "n2", "n3", tokens=True, settings=settings) as cluster:
        for node in cluster.nodes:
            node.use_tls()
        yield cluster.start()


@pytest.fixture
def nodes(request):
    with three_nodes(getattr(request, "param", None)) as nodes:
        yield nodes


@pytest.mark.parametrize("language", [*SUFFIXES, "rust"])
def test_the_example_swaps_over_https_with_a_token(language, project_for):
    program = rust_example("swap") if language == "rust" else project_for(language)["swap"]
    with Cluster("n1", tokens=True) as cluster:
        [node] = cluster.nodes
        node.use_tls()
        cluster.start()
        token = cluster.token("read:strong", "write:strong")
        swap = lambda **more: Program([node], program, KVS_TOKEN=token, **more).finish()
        assert swap() == ["swapped: true"]
        node.put("/kv/strong/stage", "green")
        assert swap() == ["swapped: true"]
        assert node.get("/kv/strong/stage").body == b"blue"
        with Proxy(node) as proxy:
            proxy.inject(lambda request: node.put("/kv/strong/stage", "red") and request.forward())
            assert swap(KVS_URL=proxy.url) == ["current value: red"]


def test_the_types_of_a_client_and_its_example_are_right(project):
    home = project.home
    if project.language == "go":
        return project.run("go", "vet", "kvs-client")
    package = home.parent / "kvs/src/clients" / project.language
    [version] = re.findall(r'^version = (".*")', (ROOT / "Cargo.toml").read_text(), re.M)
    if project.language == "python":
        assert f"version = {version}" in (package / "pyproject.toml").read_text()
        if not (TOOLS / "mypy/bin/mypy").exists():
            skip("the types of src/clients/python", "mypy is not installed")
        mypy = TOOLS / "mypy/bin/mypy", "--strict", "--python-executable", "venv/bin/python"
        programs = ["swap.py", "till.py", "worker.py", "transfer.py", "jobs.py", "resolver.py"]
        project.run(*mypy, *programs)
        return project.run(*mypy, package / "kvs_client")
    assert f'"version": {version}' in (package / "package.json").read_text()
    tsc, types = (
        TOOLS / "typescript/node_modules/.bin/tsc",
        TOOLS / "node-types/node_modules/@types",
    )
    if not types.exists() or subprocess.run(f"'{tsc}' -v", shell=True).returncode:
        skip("the types of src/clients/javascript", "TypeScript or @types/node is not installed")
    project.run(tsc, "--strict", "--checkJs", "--noEmit", "--module", "nodenext", "swap.mjs")
    project.run(tsc, "-p", package, "--typeRoots", types)


def test_the_till_in_the_guide_works_on_a_site_that_is_offline(project):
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
            assert Program([shop], project["till"], KVS_TOKEN="").finish() == [total]
        assert hub.get("/kv/shops/7/till-1").status == 404
        uplink.is_cut = False
        hub.reads("shops/7/till-1", "6")


def test_a_worker_outlives_its_first_node(project):
    """Each fault has its own cluster. They run at once, because they mostly wait for a renewal."""
    command = project["worker"]

    def run(fault):
        with three_nodes(DETECTING_FAILURES if fault == "cut off" else None) as nodes:
            outlive(command, nodes, fault)

    with ThreadPoolExecutor() as pool:
        for running in [pool.submit(run, fault) for fault in FAULTS]:
            running.result()


def outlive(command, nodes, fault):
    first, second, _ = nodes
    first.put("/kv/config/stage", "green")
    for node in nodes:
        node.reads("config/stage", "green")
    worker = Program(nodes, command)
    token = worker.prints(r"\d+ 3 green").split()[0]
    rival = Program(nodes, command)
    FAULTS[fault](first)
    second.put("/kv/config/stage", "blue")
    worker.prints(".* blue")
    version = lambda: int(second.get("/kv/strong/leader").headers.get("kvs-timestamp", 0))
    before = eventually(f"the lock is held when n1 is {fault}", version)
    eventually(f"the lock is renewed when n1 is {fault}", lambda: version() > before)
    assert rival.lines() == []
    second.put("/kv/config/stage", "done")
    assert {line.split()[0] for line in worker.finish()} == {token}
    runs = [int(line.split()[1]) for line in worker.lines() + rival.finish()]
    assert runs == list(range(1, second.get("/kv/strong/runs").json() + 1))
    assert second.get("/kv/strong/leader").status == 404


@pytest.mark.parametrize("language", LIBRARIES)
def test_a_put_to_a_frozen_node_does_not_undo_the_next(language, project_for):
    with three_nodes() as nodes:
        first, second, _ = nodes
        cluster = first.cluster
        access = {"KVS_TOKEN": cluster.admin, "KVS_CA": "ca.pem"}
        caller = start_caller(language, cluster, project_for, **access)
        url = f"{first.url},{second.url}"
        options = {"client": "door", "url": url, "timeout": 10, "retry_for": 5}
        put = lambda value: caller(call="put", key="door", value=value, **options)
        # A frozen node gets a request only on a connection whose handshake is over.
        eventually("it writes", lambda: "result" in put("closed"))
        first.freeze()
        assert put("open") == {"error": "outcome_unknown"}
        eventually("it fails over", lambda: "result" in put("locked"))
        first.thaw()
        first.reads("door", "locked")
        # A node finishes the requests that it has got before it stops.
        first.stop()
        eventually("it is ready", first.start().is_ready)
        revisions = first.get("/history/door").json()["revisions"]
        assert {it["text"] for it in revisions} == {"closed", "locked"}


SECRET = "hunter2"
MISPLACED = [
    {"KVS_TOKEN_FILE": SECRET},
    {"KVS_TOKEN": f"{SECRET}\n{SECRET}"},
    {"KVS_CA": SECRET},
    {"KVS_URL": SECRET},
    {"KVS_URL": f"me:{SECRET}@127.0.0.1:1"},
    {"KVS_URL": f"http://me:{SECRET}@127.0.0.1:1"},
    {"KVS_URL": f"http://me:{SECRET}/x@127.0.0.1:1"},
]


@pytest.mark.parametrize("language", [*SUFFIXES, "rust"])
def test_no_error_shows_a_secret(language, project_for):
    program = rust_example("swap") if language == "rust" else project_for(language)["swap"]
    with Cluster("n1", tokens=True) as cluster:
        [node] = cluster.start()
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        runs = [cluster.spawn(program, {"KVS_URL": node.url, **it}, **output) for it in MISPLACED]
        printed = [run.communicate(timeout=PATIENCE)[0] for run in runs]
        assert all(run.returncode for run in runs), printed
        assert [text for text in printed if SECRET in text] == []


def test_values_keep_their_form_and_no_update_is_lost(project, nodes):
    parts = project["parts"]
    odd = "a b/%2F?#+ü"
    assert Program(nodes, parts, "values", odd).finish() == ["ok"]
    assert nodes[0].get(f"/kv/{quote(odd)}/4").json() == {"n": [1]}

    before = nodes[0].put("/kv/text?ttl=1h", "", "application/yaml").json()
    programs = [Program(nodes, parts, "append", "text") for _ in range(6)]
    programs += [Program([node], parts, "append", "strong/text") for node in nodes * 2]
    assert all(program.finish() == ["ok"] for program in programs)
    assert nodes[0].get("/kv/strong/text").body == b"xxxxxx"
    after = nodes[0].get("/kv/text?format=envelope").json()
    assert (after["text"], after["content_type"]) == ("xxxxxx", "application/yaml")
    assert after["expires_at"] == before["expires_at"]

    for action in ["values", "append", "hold", "follow"]:
        stranger = Program(nodes, parts, action, "strong/x", KVS_TOKEN="")
        assert stranger.finish() == ["unauthenticated"]


@pytest.mark.parametrize("project", ["python", "javascript"], indirect=True)
def test_an_argument_works_or_is_refused(project):
    with Cluster("n1", tokens=True) as cluster:
        nodes = cluster.start()
        program = Program(
            nodes, project["parts"], "arguments", nodes[0].url, KVS_URL="http://[::1]:1"
        )
        assert program.finish() == ["ok"]


@contextmanager
def losing_an_answer(node):
    """Yields the URL of a proxy that passes the first write on, and hangs up."""
    with Proxy(node) as proxy:
        proxy.inject(lambda request: request.forward() and None)
        yield proxy.url


@pytest.mark.parametrize("seconds_fast", [90, -3600])
def test_the_clock_of_a_client_does_not_matter(project, seconds_fast):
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
        append = [node], project["parts"], "append", "strong/a"
        assert Program(*append).finish() == ["ok"]
        if seconds_fast > 0:
            with losing_an_answer(node) as url:
                assert Program(*append, KVS_URL=f"{url},{node.url}").finish() == ["outcome_unknown"]
        assert node.get("/kv/strong/a").body == b"x"


def test_a_mirror_shows_whole_transactions_and_outlasts_bad_values_and_tokens(project):
    with Cluster("n1", tokens=True) as cluster:
        [node] = nodes = cluster.start()
        run = lambda *words, **variables: Program(nodes, project["parts"], *words, **variables)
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
        cluster.kvs(
            "--url", node.url, "--token", cluster.admin, "token", "revoke", file.read_text()
        )
        node.put("/kv/app/good")
        many = json.dumps({"success": puts(f"a +ü/{n}" for n in range(1100))})
        assert run("txn", many).finish() == ["true", "ok"]
        assert run("count", "a +ü").finish() == ["1100", "1001", "ok"]
        file.write_text(cluster.token("read:app"))
        follower.prints(".* app/good")


def test_a_holder_learns_that_it_has_lost_its_lock(project, nodes):
    with losing_an_answer(nodes[0]) as url:
        urls = f"{url},{nodes[1].url}"
        robbed = Program(nodes, project["parts"], "hold", "strong/l", KVS_URL=urls)
        token = int(robbed.prints(r"\d+"))
    cut_off = Program(nodes[2:], project["parts"], "hold", "strong/l")
    nodes[0].request("DELETE", "/kv/strong/l")
    assert int(cut_off.prints(r"\d+")) > token
    nodes[2].cut()
    assert robbed.finish()[-1] == cut_off.finish()[-1] == "lock_lost"


@pytest.mark.parametrize("nodes", [DETECTING_FAILURES], ids=["detecting"], indirect=True)
def test_a_mirror_takes_the_keys_of_its_next_node_and_ends_with_its_token(project, nodes):
    first, second, _ = nodes
    token = first.cluster.token("read:app")
    first.cut()
    second.cut()
    first.put("/kv/app/a")
    second.put("/kv/app")
    second.put("/kv/app/b")
    is_alone = lambda: not second.get("/health/readable").json()["replication"]["connected"]
    eventually("the second node is no better than the first", is_alone)
    follower = Program(nodes[:2], project["parts"], "follow", "app", KVS_TOKEN=token)
    follower.prints("app/a")
    first.kill()
    follower.prints("app app/b")
    second.request("DELETE", "/kv/app/b")
    follower.prints("app")
    access = ["--url", second.url, "--ca", "ca.pem", "--token", second.cluster.admin]
    second.cluster.kvs(*access, "token", "revoke", token)
    assert follower.finish() == ["app/a", "app app/b", "app", "unauthenticated"]


def test_an_update_keeps_a_number_exactly_or_refuses_it(project):
    with Cluster("n1", tokens=True) as cluster:
        [node] = nodes = cluster.start()
        integers = ["1234567890123456789", "-9007199254740993"]
        for number in ["1.50", "1e21", *integers, "0.12345678901234567890", "1e400", "1e-400"]:
            text = f'{{"n": 1, "text": "\\" {number} \\\\", "number": {number}}}'
            node.put("/kv/doc", text, "application/json")
            is_kept = Program(nodes, project["parts"], "add", "doc").finish() == ["ok"]
            found = json.loads(node.get("/kv/doc").body, parse_float=Decimal)
            assert found == json.loads(text, parse_float=Decimal) | {"n": 1 + is_kept}
            # In Go, it depends on the type that the program has chosen.
            assert is_kept == (number in ["1.50", "1e21", *integers * (project.language != "go")])


def test_a_standby_stops_on_sigterm_even_if_its_node_is_frozen(project):
    with Cluster("n1", tokens=True) as cluster:
        [node] = nodes = cluster.start()
        node.put("/kv/strong/l", "another holder")
        for fault in [None, lambda request: request.wait_for_hangup(600)]:
            with Proxy(node) as proxy:
                proxy.lasting_fault = fault
                urls = f"{proxy.url},{proxy.url}"
                standby = Program(nodes, project["parts"], "hold", "strong/l", KVS_URL=urls)
                eventually("it waits", lambda: proxy.requests)
                assert standby.stop() == ["cancelled"]
