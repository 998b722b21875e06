"""What only the Python client has to cope with: forks, pickling and asyncio."""

import json
import os
import shutil
import socket
import subprocess
import threading

import pytest
from faults import Proxy
from projects import ROOT, TOOLS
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
    # These must not hold up other calls.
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
    for name, call in inspect.getmembers(it) if name[0] != "_" or name == "__init__"}
assert calls(kvs_client.AsyncClient) == calls(kvs_client.Client)
"""

ASYNC_LOST_LOCK = """
import asyncio, logging, kvs_client

logging.disable()

# The locks last long, so only this ends them, and not a stall of the machine.
def lose(*locks):
    for lock in locks:
        lock._is_lost.set()

async def outcome(work):
    async def hold():
        async with db.lock("strong/lost/a", ttl=600) as lock:
            await work(lock, asyncio.current_task())

    async def catch():
        try:
            await hold()
        except kvs_client.Error as error:
            await asyncio.sleep(0.01)  # no cancellation is left over
            return error.code

    task = asyncio.create_task(catch())
    await asyncio.wait([task])
    return "cancelled" if task.cancelled() else task.result()

forever = lambda: asyncio.get_running_loop().create_future()

async def waits(lock, task):
    lose(lock)
    await forever()

async def waits_for_other_tasks(lock, task):
    lose(lock)
    await asyncio.gather(asyncio.wait_for(forever(), 600), forever())

async def ignores_it(lock, task):
    try:
        await waits(lock, task)
    except asyncio.CancelledError:
        pass

async def swallows_it_once(lock, task):
    lock._ttl = 1  # which shortens the time until the next cancellation
    await ignores_it(lock, task)
    await forever()

async def has_had_a_timeout(lock, task):
    asyncio.get_running_loop().call_soon(task.cancel)
    try:
        await forever()
    except asyncio.CancelledError:
        getattr(task, "uncancel", int)()
    await waits(lock, task)

async def loses_two_locks(lock, task):
    try:
        async with db.lock("strong/lost/b", ttl=600) as inner:
            lose(inner, lock)
            await forever()
    except kvs_client.Error:
        await forever()

async def is_cancelled_as_well(lock, task):
    lose(lock)
    waiting = forever()
    # This runs between the two: after the lock's cancellation, and before the task wakes.
    waiting.add_done_callback(lambda _: task.cancel())
    await waiting

async def loses_it_while_cleaning_up(lock, task):
    try:
        task.cancel()
        await forever()
    finally:
        await waits(lock, task)

async def main():
    alone = [waits, waits_for_other_tasks, ignores_it, swallows_it_once, has_had_a_timeout]
    for work in [*alone, loses_two_locks]:
        assert await outcome(work) == "lock_lost", work
    for work in [is_cancelled_as_well, loses_it_while_cleaning_up]:
        assert await outcome(work) == "cancelled", work

db = kvs_client.AsyncClient(timeout=90, retry_for=90)
asyncio.run(main())
"""

ASYNC_STALL = """
import asyncio, time, kvs_client

db, other = kvs_client.AsyncClient(timeout=90, retry_for=90), kvs_client.Client(timeout=90)

async def main():
    async with db.lock("strong/stall", ttl=45) as lock:
        while other.read("strong/stall").version.timestamp == lock.token:
            time.sleep(0.1)

asyncio.run(main())
"""

ASYNC_CROWD = """
import asyncio, threading, kvs_client

db = kvs_client.AsyncClient(timeout=90, retry_for=90)

async def wait_for_lock():
    async with db.lock("strong/crowd/lock", ttl=600):
        await asyncio.Event().wait()

async def main():
    watches = [await db.watch("crowd").__aenter__() for _ in range(20)]
    mirrors = [await db.mirror("crowd") for _ in range(20)]
    tasks = [asyncio.create_task(wait_for_lock()) for _ in range(20)]
    tasks += [asyncio.create_task(db.get("strong/stuck")) for _ in range(110)]
    while not await db.get("crowd/all-are-stuck"):
        await asyncio.sleep(0.05)
    assert not any(task.done() for task in tasks)
    assert threading.active_count() == 2

asyncio.run(main())
"""

ASYNC_LOOPS_AND_FORKS = """
import asyncio, os, sys, time, kvs_client

db = kvs_client.AsyncClient(timeout=90, retry_for=90)
mirror = asyncio.run(db.mirror("loops"))

async def write(value):
    async with db.lock("strong/loops", ttl=600):
        await db.put("loops/a", value)

def check(value):
    asyncio.run(write(value))
    while mirror.get("loops/a") != value:
        time.sleep(0.01)
    assert mirror.is_connected()

check("first")
if os.fork() == 0:
    sys.exit(check("child"))
assert os.wait()[1] == 0
check("last")
"""

CLOSING = """
import asyncio, os, sys, time, kvs_client

def sockets():
    paths = [f"/proc/self/fd/{it}" for it in os.listdir("/proc/self/fd")]
    inodes = {str(os.stat(it).st_ino) for it in paths if os.path.exists(it)}
    return [it for it in open("/proc/self/net/tcp") if it.split()[9] in inodes]

def check_closed(*calls):
    for call in calls:
        try:
            sys.exit(f"line {call.__code__.co_firstlineno} returns {call()}")
        except kvs_client.Error as error:
            assert error.code == "closed"
    while sockets():
        time.sleep(0.05)

with kvs_client.Client(timeout=90) as db:
    mirror, watch = db.mirror("closing"), db.watch("closing")
    db.put("closing", 1)
    assert sockets()
check_closed(lambda: db.get("closing"), lambda: mirror.all(), lambda: [*watch])

async def main():
    async with kvs_client.AsyncClient(timeout=90) as db:
        mirror = await db.mirror("closing")
        watch = await db.watch("quiet", changes_only=True).__aenter__()
        waiting = asyncio.ensure_future(watch.__anext__())
        await db.put("closing", 2)
    assert (await asyncio.gather(waiting, return_exceptions=True))[0].code == "closed"
    await asyncio.to_thread(check_closed, lambda: asyncio.run(db.get("a")), lambda: mirror.all())

asyncio.run(main())
"""

ASYNC_DEAD_CONNECTION = """
import asyncio, kvs_client

db = kvs_client.AsyncClient(timeout=90, retry_for=0)

async def main():
    await db.get("a")
    kvs_client.Client(timeout=90).get("hang-up")
    assert await db.cas("a", None, 1)

asyncio.run(main())
"""

WITHOUT_AIOHTTP = """
import sys
sys.modules["aiohttp"] = None
import kvs_client

kvs_client.Client().get("a")
try:
    kvs_client.AsyncClient()
except ImportError as error:
    print(error)
"""


@pytest.fixture
def node():
    with Cluster("n1") as cluster:
        yield cluster.start()[0]


@pytest.fixture(params=["installed", "3.9"])
def run(request, project_for, node):
    """Runs a program, which must not print a warning."""
    python, variables = TOOLS / "python3.9/bin/python", {"PYTHONPATH": ROOT / "src/clients/python"}
    if request.param == "installed":
        python, variables = project_for("python").home / "venv/bin/python", {}
    elif not python.exists():
        skip("the Python client on Python 3.9", "installing that needs micromamba and conda-forge")

    def run(program, url=node.url):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        command = [python, "-B", "-W", "ignore:This process", "-c", program]
        process = node.cluster.spawn(command, {"KVS_URL": url, **variables}, **pipes)
        output, errors = process.communicate(timeout=PATIENCE)
        assert process.returncode == 0 and not errors, errors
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


def test_losing_a_lock_cancels_its_block_and_a_cancellation_from_outside_wins(run):
    run(ASYNC_LOST_LOCK)


@pytest.mark.parametrize("run", ["installed"], indirect=True)
def test_a_block_that_stalls_the_event_loop_keeps_its_lock(run):
    run(ASYNC_STALL)


def test_waiting_calls_hold_up_no_other_and_need_no_threads(run, node):
    stuck, is_over = [], threading.Event()

    def hold_back(request):
        if "strong/stuck" not in request.path:
            return request.forward()
        stuck.append(request)
        if len(stuck) >= 64:
            node.put("/kv/crowd/all-are-stuck", "yes")
        is_over.wait(PATIENCE)

    with Proxy(node) as proxy:
        proxy.lasting_fault = hold_back
        run(ASYNC_CROWD, proxy.url)
        is_over.set()


def test_a_connection_that_was_closed_while_the_loop_stalled_is_not_used(run, node):
    with Proxy(node) as proxy:
        hang_up = lambda request: proxy.hang_up(but=request.connection) or request.forward()
        proxy.inject(hang_up, lambda request: "hang-up" in request.path)
        run(ASYNC_DEAD_CONNECTION, proxy.url)


def test_an_asyncio_client_outlasts_event_loops_and_forks(run):
    run(ASYNC_LOOPS_AND_FORKS)


def test_closing_a_client_closes_its_connections_and_fails_its_calls(run):
    run(CLOSING)


def test_only_the_asyncio_client_needs_aiohttp(run):
    assert "[asyncio]" in run(WITHOUT_AIOHTTP)


def test_requests_share_a_connection(run, node):
    program = (
        "import kvs_client; db = kvs_client.Client(); db.get('a'); db.put('a', 1); db.get('a')"
    )
    with Proxy(node) as proxy:
        run(program, proxy.url)
        assert len({one.connection for one in proxy.requests}) < len(proxy.requests)
