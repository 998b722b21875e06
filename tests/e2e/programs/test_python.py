"""What only the Python client has to cope with: forks, pickling and asyncio."""

import json
import os
import shutil
import socket
import subprocess

import pytest
from faults import Proxy
from rig import PATIENCE, Cluster, eventually, free_port, request
from rig.skipping import skip

APP = """
import json, kvs_client

db = kvs_client.Client()
config = db.mirror("config")
db.get("config/stage")

def app(environment, start):
    start("200 OK", [])
    return [json.dumps([config.get("config/stage"), db.get("config/stage")]).encode()]
"""

POOL = """
import multiprocessing, kvs_client

db = kvs_client.Client()
db.put("pool/0", 0)
mirror = db.mirror("pool")

def count(number):
    for _ in range(20):
        db.update(f"pool/{number}", lambda n: n + 1, default=number * 100)
    return db.read(f"pool/{number}").value

with multiprocessing.get_context("fork").Pool(3) as pool:
    assert pool.map(count, [0, 1, 2]) == [20, 120, 220]
    assert db.get("pool/0") == 20
"""

ERROR = """
import multiprocessing, kvs_client

def fail():
    kvs_client.Client().put("bad//key", "")

with multiprocessing.get_context("fork").Pool(1) as pool:
    try:
        pool.apply(fail)
    except kvs_client.Error as error:
        print(error.code, str(error).partition(":")[0])
"""

LOCK = """
import os, sys, kvs_client

db = kvs_client.Client()
with db.lock("strong/lock", ttl=600) as lock:
    if os.fork() == 0:
        sys.exit(lock.held)
    assert os.wait()[1] == 0
    assert lock.held and db.get("strong/lock")
"""

ASYNC_LOCKS = """
import asyncio, kvs_client

db = kvs_client.AsyncClient(timeout=90, retry_for=90)

async def count():
    async with db.lock("strong/async/lock", ttl=600):
        await db.put("async/count", await db.get("async/count", 0) + 1)

async def hold(is_held):
    async with db.lock("strong/async/lock", ttl=600):
        is_held.set()
        await asyncio.Event().wait()

async def main():
    is_held = asyncio.Event()
    holder = asyncio.create_task(hold(is_held))
    await is_held.wait()
    # These are more than any pool of threads has, and must not hold up other calls.
    waiters = [asyncio.create_task(hold(is_held)) for _ in range(70)]
    await asyncio.sleep(0)
    assert await db.get("strong/async/lock")
    for task in [*waiters, holder]:
        task.cancel()
        await asyncio.sleep(0)
    await asyncio.wait([*waiters, holder])
    await asyncio.gather(*(count() for _ in range(10)))
    assert await db.get("async/count") == 10
    # A cancelled waiter's last request may still win, but the client must then release the lock.
    while await db.get("strong/async/lock"):
        await asyncio.sleep(0.05)

asyncio.run(main())
"""

ASYNC_CALLS = """
import asyncio, contextlib, inspect, kvs_client

db = kvs_client.AsyncClient(timeout=90, retry_for=90)

async def add(count):
    await asyncio.sleep(0)
    return count + await db.get("aio/step")

async def main():
    await db.put("aio/step", 2)
    async with db.watch("aio") as changes:
        assert [(await changes.__anext__()).type for _ in range(2)] == ["put", "ready"]
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(changes.__anext__(), 0.01)
        updates = [asyncio.create_task(db.update("aio/sum", add, 0)) for _ in range(100)]
        await asyncio.sleep(0)
        updates.pop(50).cancel()
        assert sorted(await asyncio.gather(*updates)) == [*range(2, 200, 2)]
        async for change in changes:
            assert (change.key, change.value) == ("aio/sum", 2)
            break
        pair = await asyncio.gather(changes.__anext__(), changes.__anext__())
        assert pair[0].value < pair[1].value
    assert (await db.mirror("aio")).all() == await db.list("aio") == {"aio/step": 2, "aio/sum": 198}

asyncio.run(main())
calls = lambda it: {name: inspect.signature(call).parameters.keys() - {"cancel", "on_change"}
    for name, call in vars(it).items() if name[0] != "_" or name == "__init__"}
assert calls(kvs_client.AsyncClient) == calls(kvs_client.Client)
"""

ASYNC_CANCELLED = """
import asyncio, contextlib, kvs_client

async def main():
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(kvs_client.AsyncClient(retry_for=1e6).put("k", "old"), 0.5)

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def node():
    with Cluster("n1") as cluster:
        yield cluster.start()[0]


@pytest.fixture
def run(project_for, node):
    def run(program, url=node.url):
        command = [project_for("python").home / "venv/bin/python", "-c", program]
        process = node.cluster.spawn(command, {"KVS_URL": url}, stdout=subprocess.PIPE, text=True)
        output, _ = process.communicate(timeout=PATIENCE)
        assert process.returncode == 0
        return output.strip()

    return run


def test_a_mirror_stays_current_under_gunicorn_with_preload(project_for, node):
    project = project_for("python")
    project.run("pip", "install", "gunicorn")
    (project.home / "app.py").write_text(APP)
    node.put("/kv/config/stage", "green")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = ["--preload", "--bind", f"fd://{listener.fileno()}", "app:app"]
        command = [project.home / "venv/bin/gunicorn", *options]
        variables = {"KVS_URL": node.url, "HOME": str(project.home)}
        node.cluster.spawn(command, variables, cwd=project.home, pass_fds=[listener.fileno()])
        served = lambda: json.loads(request(listener.getsockname()[1], "GET", "/").body)
        assert served() == ["green", "green"]
        node.put("/kv/config/stage", "blue")
        eventually("the worker has the new value", lambda: served() == ["blue", "blue"])


@pytest.mark.parametrize("options", ["--lazy-apps", "--enable-threads", "both"])
def test_a_mirror_under_uwsgi_stays_current_or_says_what_it_needs(project_for, node, options):
    if not shutil.which("uwsgi_python3"):
        skip("the Python client under uWSGI", "uwsgi-plugin-python3 is not installed")
    project, port, log = project_for("python"), free_port(), node.cluster.home / f"{options}.log"
    (project.home / "app.py").write_text(APP)
    node.put("/kv/config/stage", "green")
    command = ["uwsgi_python3", "--master", "--module", "app:app", "--logto", log]
    command += ["--http-socket", f"127.0.0.1:{port}", "--pythonpath", project.site_packages()]
    command += ["--lazy-apps", "--enable-threads"] if options == "both" else [options]
    node.cluster.spawn(command, {"KVS_URL": node.url, "PATH": os.defpath}, cwd=project.home)
    if eventually("it listens", lambda: request(port, "GET", "/").status) != 200:
        assert options != "both" and "--enable-threads and --lazy-apps" in log.read_text()
        return
    node.put("/kv/config/stage", "blue")
    eventually("it has the new value", lambda: request(port, "GET", "/").json() == ["blue", "blue"])


def test_forked_processes_do_not_share_a_connection(run):
    run(POOL)


def test_an_error_gets_from_a_pool_to_its_caller(run):
    assert run(ERROR) == "bad_key bad_key"


def test_a_forked_process_neither_holds_nor_releases_a_lock(run):
    run(LOCK)


def test_tasks_that_wait_for_a_lock_block_nothing_and_cancelling_releases_it(run):
    run(ASYNC_LOCKS)


def test_asyncio_has_every_call_and_a_cancelled_wait_loses_nothing(run):
    run(ASYNC_CALLS)


def test_a_cancelled_call_is_not_retried(run):
    """A thread that went on would keep the process alive."""
    run(ASYNC_CANCELLED, "http://127.0.0.1:1")


def test_requests_share_a_connection(run, node):
    program = (
        "import kvs_client; db = kvs_client.Client(); db.get('a'); db.put('a', 1); db.get('a')"
    )
    with Proxy(node) as proxy:
        run(program, proxy.url)
        assert len({one.connection for one in proxy.requests}) < len(proxy.requests)
