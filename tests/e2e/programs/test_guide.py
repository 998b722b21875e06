"""The services in deploy/docs/CLIENTS.md do their job, and stop cleanly on SIGTERM."""

import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from callers import Program, SlowClock
from faults import Proxy
from projects import GUIDE, ROOT
from rig import ENVIRONMENT, PATIENCE, Cluster, binary, eventually, free_port, request


@pytest.fixture
def node():
    with Cluster("n1", tokens=True) as cluster:
        yield cluster.start()[0]


def written_in(language):
    return pytest.mark.parametrize("project", [language], indirect=True)


def test_a_program_connects_with_tls_and_a_token(project):
    with Cluster("n1", tokens=True) as cluster:
        [node] = cluster.nodes
        node.use_tls()
        cluster.start()
        node.put("/kv/app/greeting", "hello")
        [command] = re.findall(r"`kvs (token new [^`]*) > app.token`", GUIDE)
        (cluster.home / "app.token").write_text(cluster.kvs(*command.split()))
        (cluster.home / "keys/ca.pem").write_bytes((cluster.home / "ca.pem").read_bytes())
        source = project.home / f"connect.{project.suffix}"
        source.write_text(source.read_text().replace("https://n1:8080", node.url))
        program = Program([node], project["connect"], KVS_URL="", KVS_CA="", KVS_TOKEN="")
        assert program.finish() == ["hello"]


@written_in("python")
def test_the_program_on_the_front_page_swaps(project, node):
    [source] = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.S)
    (project.home / "front.py").write_text(source)
    node.put("/kv/app/stage", "blue")
    assert Program([node], project["front"]).finish() == ["True"]
    assert node.get("/kv/app/stage").body == b"red"


@written_in("python")
def test_the_feature_flags_are_served_while_a_write_hangs(project, node):
    project.run("pip", "install", "--no-compile", "fastapi", "uvicorn")
    port = free_port()
    command = [project.home / "venv/bin/uvicorn", "--app-dir", project.home, "--port", str(port)]
    flag = lambda: request(port, "GET", "/flags/dark").body
    with Proxy(node) as proxy:
        server = Program([node], command, "flags:app", KVS_URL=proxy.url)
        eventually("it serves", lambda: flag() == b"false")
        meanwhile = []
        proxy.inject(lambda write: meanwhile.append(flag()) or write.forward())
        assert request(port, "PUT", "/flags/dark?on=true").status == 200
        assert meanwhile == [b"false"]
        eventually("the flag is on", lambda: flag() == b"true")
        server.process.terminate()
        # After a clean shutdown, uvicorn raises the signal again.
        assert server.process.wait(PATIENCE) in (0, -signal.SIGTERM)
        assert server.lines()[-1] == "stopped"


@written_in("go")
def test_a_leader_hands_over_and_a_standby_stops(project, node):
    # This lease outlasts the test, so neither a stall nor an expiry can change the leader.
    source = project.home / "leader.go"
    before, after = source.read_text().split("15*time.Second")
    source.write_text(f"{before}time.Hour{after}")
    leader = Program([node], project["leader"])
    token = leader.prints(r"leading with token \d+")
    standby, successor = [Program([node], project["leader"]) for _ in range(2)]
    standby.prints("standing by")
    assert standby.stop() == ["standing by"]
    leader.stop()
    assert successor.prints(r"leading with token \d+") > token
    successor.stop()
    assert node.get("/kv/strong/leader").status == 404


def start_limiter(project, node, **variables):
    """With a slow clock, the limiter's deadline of 10 seconds is not a test of the machine."""
    clock = SlowClock(node.cluster, "limiter").variables("javascript")
    return Program([node], project["limiter"], PORT="0", **clock, **variables)


@written_in("javascript")
def test_two_rate_limiters_share_one_limit_in_each_window(project, node):
    servers = [start_limiter(project, node) for _ in range(2)]
    ports = [int(it.prints(r"listening on \d+").split()[-1]) for it in servers]
    counter = "strong/rate/127.0.0.1"
    for _ in range(2):
        with ThreadPoolExecutor(2) as pool:
            statuses = pool.map(lambda port: request(port, "GET", "/").status, ports * 4)
        assert sorted(statuses) == [200] * 5 + [429] * 3
        assert node.get(f"/cas/{counter}").json()["expires_at"]
        node.request("POST", f"/touch/{counter}?ttl=1ms")
        eventually("the window ends", lambda: node.get(f"/kv/{counter}").status == 404)
    for server in servers:
        server.stop()


@written_in("javascript")
def test_the_rate_limiter_answers_a_burst(project, node):
    with Proxy(node) as proxy:
        server = start_limiter(project, node, KVS_URL=proxy.url)
        port = int(server.prints(r"listening on \d+").split()[-1])
        with ThreadPoolExecutor(100) as pool:
            statuses = pool.map(lambda _: request(port, "GET", "/").status, range(100))
        assert sorted(statuses) == [200] * 5 + [429] * 95
        assert len(proxy.requests) <= 300
        server.stop()


@written_in("python")
def test_transfers_neither_lose_nor_make_money(project, node):
    balance = lambda name: node.get(f"/kv/strong/@bank/{name}").json()
    for name, amount in [("alice", "100"), ("bob", "0")]:
        node.put(f"/kv/strong/@bank/{name}", amount, "application/json")
    transfers = [Program([node], project["transfer"]) for _ in range(5)]
    assert sorted(it.finish() for it in transfers) == [["not enough money"]] * 2 + [["paid"]] * 3
    assert (balance("alice"), balance("bob")) == (10, 90)


@written_in("python")
def test_workers_run_each_job_once_and_release_their_locks(project, node):
    add = lambda numbers: [node.put(f"/kv/strong/jobs/{it}", f"job {it}") for it in numbers]
    keys = lambda folder: node.get(f"/scan/strong/{folder}?consistency=quorum").json()["items"]
    add(range(20))
    with Proxy(node) as proxy:
        workers = [Program([node], project["jobs"], KVS_URL=proxy.url) for _ in range(2)]
        for worker in workers:
            worker.prints("waiting for jobs")
        add(range(20, 30))
        eventually("the queue is empty", lambda: not keys("jobs"))
        # The keys would not show this: a lock also expires, and a stopping worker may leave one.
        released = lambda: {it.path for it in proxy.requests if is_release(it)}
        eventually("each job's lock is released", lambda: len(released()) == 30)
        lines = [line for it in workers for line in it.stop() if line != "waiting for jobs"]
    assert sorted(lines) == sorted(f"running job {it}" for it in range(30))


@written_in("python")
def test_a_worker_carries_on_after_it_has_lost_a_lock(project, node):
    is_done = lambda job: node.get(f"/kv/strong/jobs/{job}").status == 404
    node.put("/kv/strong/jobs/1", "first")
    with Proxy(node) as proxy:
        take_lock_away = lambda: node.request("DELETE", "/kv/strong/running/1")
        reads_job = lambda request: request.path.startswith("/kv/strong/jobs/1")
        proxy.inject(lambda request: take_lock_away() and request.forward(), reads_job)
        worker = Program([node], project["jobs"], KVS_URL=proxy.url)
        worker.prints("lost the lock for strong/jobs/1")
        node.put("/kv/strong/jobs/2", "second")
        eventually("both jobs are done", lambda: is_done(1) and is_done(2))
        worker.stop()


def is_release(request):
    has_succeeded = request.response and request.response.status == 200
    return has_succeeded and "/running/" in request.path and b'"delete"' in request.body


@written_in("python")
def test_the_fixture_gives_a_test_its_own_node(project, tmp_path):
    (tmp_path / "kvs").symlink_to(binary())
    variables = {"PATH": str(tmp_path), "PYTHONPATH": str(project.site_packages())}
    command = [sys.executable, "-m", "pytest", "-q", "test_visits.py"]
    subprocess.run(command, cwd=project.home, env=ENVIRONMENT | variables, check=True)
