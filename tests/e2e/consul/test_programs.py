"""Real programs against real nodes: the recipes of deploy/docs/CONSUL.md, and then the same under faults.

`tests/long.sh consul` installs the programs.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from compare import differences
from rig import ENVIRONMENT, Cluster, binary, eventually, free_port, request

PAGE = Path(__file__).parents[3].joinpath("deploy/docs/CONSUL.md").read_text()
BLOCK = re.compile(r"```(\w+) (\S+)\n(.*?)```\n(?:→ `(.*?)`)?", re.S)
INTRODUCTION, *SECTIONS = PAGE.split("\n## ")
RECIPES = {section.split("\n")[0]: section for section in SECTIONS if "```sh programs" in section}

# `consul lock` relies on a failed read to stop its job before the lock expires.
USUAL_TIMERS = {"gossip.probe_period": "1s", "quorum.timeout": "5s"}


@pytest.fixture
def nodes(request):
    with Cluster("n1", "n2", "n3", settings=getattr(request, "param", None)) as cluster:
        yield cluster.start()


def start(node, name, *command, **variables):
    """Starts a program that talks to `node`."""
    variables = {"CONSUL_HTTP_ADDR": node.address, "CHECKPOINT_DISABLE": "1", **variables}
    with open(node.cluster.home / f"{name}.log", "a") as log:
        return node.cluster.spawn(command, env=variables, stdout=log, stderr=log)


def real_consul(node):
    port = free_port()
    others = f"ports {{ dns=-1 grpc=-1 server={free_port()} serf_lan={free_port()} serf_wan=-1 }}"
    options = ["-bind=127.0.0.1", "-node=n1", f"-http-port={port}", "-hcl", others]
    start(node, "consul", "consul", "agent", "-dev", *options, "-hcl", "disable_update_check=true")
    eventually("Consul serves", lambda: b'"n1"' in request(port, "GET", "/v1/catalog/nodes").body)
    return port


def test_the_recording_is_what_consul_responds():
    with Cluster("n1") as cluster:
        found = differences(real_consul(cluster.nodes[0]))
        assert not found, "\n".join(found)


@pytest.mark.parametrize("title", RECIPES)
def test_recipe(nodes, title):
    cluster = nodes[0].cluster
    ports = {
        8000: free_port(),
        9090: free_port(),
        **{8081 + n: node.port for n, node in enumerate(nodes)},
    }
    if ":8500" in RECIPES[title]:
        ports[8500] = real_consul(nodes[0])
    text = re.sub(
        r"(?<=127\.0\.0\.1:)\d+",
        lambda port: str(ports[int(port[0])]),
        INTRODUCTION + RECIPES[title],
    )
    script = [f'kvs() {{ {binary()} "$@"; }}']
    for kind, name, content, expected in BLOCK.findall(text):
        if kind != "sh":
            (cluster.home / name).write_text(content)
            continue
        script += content.splitlines()
        if expected:
            # A server that the recipe has started may take a while.
            script[-1] = (
                f"until {script[-1]} | grep -F '{expected}'; do ((SECONDS < 90)); sleep 0.5; done"
            )
    script = "\n".join(["trap 'kill $(jobs -p) 2>/dev/null || true' EXIT", *script])
    assert start(nodes[0], "recipe", "bash", "-exc", script).wait(120) == 0


def test_a_template_follows_its_keys_on_a_cut_off_node(nodes):
    n1 = nodes[0]
    home = n1.cluster.home
    (home / "app.tpl").write_text(next(it[2] for it in BLOCK.findall(PAGE) if it[1] == "app.tpl"))
    # Vault Agent only renders templates once it has signed in to a Vault.
    vault = f"127.0.0.1:{free_port()}"
    start(
        n1,
        "vault",
        "vault",
        "server",
        "-dev",
        "-dev-root-token-id=test",
        "-dev-no-store-token",
        f"-dev-listen-address={vault}",
    )
    (home / "token").write_text("test")
    config = {
        "vault": {"address": f"http://{vault}"},
        "auto_auth": {"method": [{"type": "token_file", "config": {"token_file_path": "token"}}]},
        "template": [{"source": "app.tpl", "destination": "app.conf"}],
    }
    (home / "agent.json").write_text(json.dumps(config))
    start(n1, "agent", "vault", "agent", "-config=agent.json")
    rendered = lambda text: eventually(
        text,
        lambda: (home / "app.conf").exists() and (home / "app.conf").read_text().strip() == text,
    )
    n1.put("/kv/app/stage", "green")
    rendered("stage = green")
    n1.cut()
    n1.put("/kv/app/limits/users", "10")
    rendered("stage = green\nusers = 10")
    n1.request("DELETE", "/kv/app/limits/users")
    rendered("stage = green")


def test_opentofu_stores_a_state_of_800_kb_and_locks_it(nodes):
    n1, n2, n3 = nodes
    home = n1.cluster.home
    (home / "large").write_text(os.urandom(200_000).hex())
    (home / "main.tf").write_text("""
        terraform {
          backend "consul" { path = "strong/tofu/large" }
        }
        resource "terraform_data" "large" {
          input = file("large")
          provisioner "local-exec" { command = "touch applying; until test -e go; do sleep 0.1; done" }
        }""")
    tofu = lambda node, *words: start(node, f"tofu-{node.name}", "tofu", *words)
    assert tofu(n1, "init").wait() == 0
    applying = tofu(n1, "apply", "-auto-approve")
    eventually("the apply runs", (home / "applying").exists)
    assert tofu(n2, "plan").wait() == 1
    assert "Error acquiring the state lock" in (home / "tofu-n2.log").read_text()
    (home / "go").touch()
    assert applying.wait() == 0
    assert (
        sum(item["size"] for item in n3.get("/scan/strong/tofu?consistency=quorum").json()["items"])
        > 800_000
    )
    assert tofu(n3, "plan", "-detailed-exitcode").wait() == 0


def test_traefik_serves_a_route_written_on_a_cut_off_node_and_all_sites_do_after_the_merge(nodes):
    n1, _, n3 = nodes
    n1.put("/kv/traefik/http/services/shop/loadbalancer/servers/0/url", n1.url)
    n3.reads("traefik/http/services/shop/loadbalancer/servers/0/url", n1.url)
    ports = {node: free_port() for node in nodes}
    for node, port in ports.items():
        options = [
            f"--providers.consul.endpoints={node.address}",
            f"--entrypoints.web.address=127.0.0.1:{port}",
        ]
        start(node, f"traefik-{node.name}", "traefik", *options, "--global.checknewversion=false")
    status = lambda node: request(ports[node], "GET", "/health/live").status
    eventually("every Traefik listens", lambda: all(status(node) == 404 for node in nodes))
    n3.cut()
    n3.put("/kv/traefik/http/routers/shop/service", "shop")
    n3.put("/kv/traefik/http/routers/shop/rule", "PathPrefix(`/health`)")
    eventually("the cut-off site has the route", lambda: status(n3) == 200)
    assert status(n1) == 404
    n3.heal()
    eventually("all sites have the route", lambda: all(status(node) == 200 for node in nodes))


def test_consul_watch_fires_once_for_each_change(nodes):
    n1, n2, _ = nodes
    fired = n1.cluster.home / "fired"
    start(n1, "watch", "consul", "watch", "-type=keyprefix", "-prefix=app/", "cat >>fired")
    changes = [
        lambda: None,
        lambda: n2.put("/kv/app/a", "1"),
        lambda: n2.put("/kv/app/b", "1"),
        lambda: n2.request("DELETE", "/kv/app/b"),
    ]
    for count, change in enumerate(changes, 1):
        change()
        eventually(
            "the watch fires", lambda: fired.exists() and fired.read_text().count("\n") >= count
        )
    assert [len(json.loads(line) or []) for line in fired.read_text().splitlines()] == [0, 1, 2, 1]


@pytest.mark.parametrize("slots", [1, 2])
@pytest.mark.parametrize("nodes", [USUAL_TIMERS], indirect=True, ids=["usual timers"])
def test_consul_lock_never_has_more_holders_than_slots(nodes, slots):
    """Each job logs when it starts and stops. The node of a holder is cut off and healed in turn."""
    events = nodes[0].cluster.home / "events"
    events.touch()
    for node in nodes:
        job = f"trap 'echo {node.name} stop $(date +%s.%N) >>events; exit' TERM; echo {node.name} start $(date +%s.%N) >>events; while :; do sleep 0.05; done"
        loop = f'while :; do consul lock -n {slots} strong/job "$0"; sleep 1; done'
        start(node, f"lock-{node.name}", "sh", "-c", loop, job)

    def holders():
        running = set()
        for name, event, _ in map(str.split, events.read_text().splitlines()):
            running.add(name) if event == "start" else running.remove(name)
            assert len(running) <= slots, events.read_text()
        return running

    eventually("all slots are taken", lambda: len(holders()) == slots)
    for turn in range(int(os.environ.get("KVS_TEST_SCALE", 3))):
        # Sessions are renewed every 7.5 s, so this cuts at different points between two renewals.
        time.sleep(turn * 3.5 % 7.5)
        holder = next(node for node in nodes if node.name in holders())
        holder.cut()
        cut_at = time.time()
        eventually("another takes over", lambda: len(holders() - {holder.name}) == slots, limit=120)
        stop, begin = (
            float(line.split()[2]) - cut_at for line in events.read_text().splitlines()[-2:]
        )
        print(
            f"-n {slots}: the holder stopped {stop:.1f} s after the cut, and the next began after {begin:.1f} s"
        )
        holder.heal()
        eventually(
            "the node is back", lambda: holder.get("/v1/kv/strong/job?recurse").status == 200
        )


def test_py_consul_passes_its_own_tests(tmp_path):
    source = Path(os.environ["KVS_PY_CONSUL_SOURCE"])
    for name in ["kv", "session", "txn"]:
        shutil.copy(source / f"tests/api/test_{name}.py", tmp_path)
    shutil.copy(source / "tests/utils.py", tmp_path / "utils.py")
    (tmp_path / "conftest.py").write_text(
        "import consul, pytest, rig\n"
        "@pytest.fixture\n"
        "def consul_obj():\n"
        "    with rig.Cluster('n1') as cluster:\n"
        "        yield consul.Consul(port=cluster.start()[0].port), '1.7.3'\n"
    )
    variables = {
        **ENVIRONMENT,
        "KVS_TEST_BIN": binary(),
        "PYTHONPATH": f"{Path(__file__).parents[1]}:{source}",
    }
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=line"],
        cwd=tmp_path,
        env=variables,
        capture_output=True,
        text=True,
    )
    print(ended.stdout)
    failed = re.findall(r"^FAILED \S+::(\w+)", ended.stdout, re.M)
    assert sorted(failed) == ["test_kv_acquire_release", "test_session_delete_ttl_renew"]
    assert (
        "locks only work under `strong/`" in ended.stdout
        and " error" not in ended.stdout.splitlines()[-1]
    )
