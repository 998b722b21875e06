"""Every client appends to a log, consumes it and asks whether it is complete, on real nodes."""

import itertools
import json
import subprocess
import time
from contextlib import ExitStack
from urllib.parse import parse_qs, urlsplit

import pytest
from callers import LIBRARIES, PATIENT, Program, start_caller
from faults import Proxy
from rig import DETECTING_FAILURES, ENVIRONMENT, PATIENCE, Cluster, Uplink, eventually
from rig.nodes import Response

NUMBERS = itertools.count()
RUN = "0123456789abcdef"
EMPTY = {"entries": [], "gaps": []}
every_client = pytest.mark.parametrize("language", LIBRARIES)


class Log:
    """A prefix of its own, and a client of `targets` that works on it."""

    def __init__(self, caller, prefix, targets, options):
        self.caller, self.prefix = caller, prefix
        url = ",".join(target.url for target in targets)
        self.options = {"client": f"client-{next(NUMBERS)}", "url": url, **PATIENT, **options}

    def start(self, call, **fields):
        return self.caller.start(call=call, **{"key": self.prefix, **self.options, **fields})

    def call(self, call, **fields):
        return self.start(call, **fields).result(PATIENCE)

    def result(self, call, **fields):
        return result_of(self.start(call, **fields))

    def add(self, node, *texts):
        """Appends without the client."""
        steps = [{"append": {"prefix": self.prefix, "text": text}} for text in texts]
        response = node.request("POST", "/txn", json.dumps({"success": steps}))
        assert response.status == 200, response

    def arrive(self, node, number):
        """Stores the entry with this number, as if it had just arrived from a writer."""
        node.put(f"/kv/{self.start_of_id(number)}-0123456789ab", str(number))

    def start_of_id(self, number):
        return f"{self.prefix}/till@{RUN}-{number:010}"

    def left(self, node):
        items = node.get(f"/scan/{self.prefix}?values=true&limit=1000").json()["items"]
        return [item["text"] for item in items]

    def settles(self, nodes, texts):
        for node in nodes:
            eventually(f"{node.name} has {texts}", lambda node=node: self.left(node) == texts)


def result_of(future):
    answer = future.result(PATIENCE)
    assert "result" in answer, answer
    return answer["result"]


def texts_of(consumed):
    return [text for _, text, _, _ in consumed["entries"]]


def polls(proxy):
    return [it for it in proxy.requests if it.path.startswith("/log/") and not it.is_write]


def acks(proxy):
    return [json.loads(it.body)["keys"] for it in proxy.requests if it.path == "/ack"]


@pytest.fixture(scope="module")
def nodes():
    with Cluster("n1", "n2", tokens=True) as cluster:
        yield cluster.start()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def open_log(language, project_for, stack):
    """Each call starts a client with the test's prefix. The default token may read and write it."""
    prefix = f"logs/{next(NUMBERS)}"

    def open_log(*targets, scopes=("read", "write"), **options):
        cluster = getattr(targets[0], "node", targets[0]).cluster
        rights = [f"{scope}:{prefix}" for scope in scopes]
        token = cluster.token(*rights) if cluster.admin and rights else ""
        caller = start_caller(language, cluster, project_for, KVS_TOKEN=token)
        stack.callback(caller.stop)
        return Log(caller, prefix, targets, options)

    return open_log


@every_client
def test_each_writers_entries_come_in_order_and_are_deleted(nodes, open_log):
    n1, n2 = nodes
    first, second = open_log(n1), open_log(n2)
    ids = {}
    for number in range(3):
        for name, log in [("a", first), ("b", second)]:
            ids[f"{name}{number}"] = log.result("append", value=f"{name}{number}")
    assert second.result("copies", key=ids["b2"], by=2, ttl=PATIENCE) == 2
    eventually("n1 has all entries", lambda: len(first.left(n1)) == 6)
    consumed = first.result("consume")
    assert sorted(consumed["entries"]) == sorted([ids[it], it, False, []] for it in ids)
    for name in "ab":
        assert [it for it in texts_of(consumed) if name in it] == [f"{name}{n}" for n in range(3)]
    first.settles(nodes, [])
    assert second.result("consume") == EMPTY


@every_client
def test_a_transaction_appends_beside_its_other_steps(nodes, open_log):
    n1, _ = nodes
    log = open_log(n1)
    steps = [{"append": {"prefix": log.prefix, "text": text}} for text in ["one", "two"]]
    stock = {"put": {"key": f"{log.prefix}/stock", "text": "8"}}
    compare = [{"key": f"{log.prefix}/stock", "expected": {"text": "10"}}]
    assert log.result("txn", txn={"compare": compare, "success": steps}) is False
    assert log.result("txn", txn={"success": [*steps, stock]}) is True
    consumed = log.result("consume")
    assert texts_of(consumed) == ["one", "two"]
    assert log.left(n1) == ["8"]
    assert log.result("copies", key=consumed["entries"][0][0], by=2, ttl=PATIENCE) == 2


@every_client
def test_a_backlog_takes_one_acknowledgement_for_each_page(nodes, open_log, stack):
    n1, _ = nodes
    proxy = stack.enter_context(Proxy(n1))
    log, texts = open_log(proxy), [str(number) for number in range(1100)]
    for start in range(0, len(texts), 100):
        log.add(n1, *texts[start : start + 100])
    assert texts_of(log.result("consume")) == texts
    assert [len(keys) for keys in acks(proxy)] == [1000, 100]
    for before, poll in itertools.pairwise(polls(proxy)):
        assert parse_qs(urlsplit(poll.path).query)["after"] == [before.response.json()["next"]]


@every_client
@pytest.mark.parametrize("fails", [False, True], ids=["break", "exception"])
def test_leaving_the_loop_deletes_exactly_what_was_acknowledged(nodes, open_log, language, fails):
    n1, _ = nodes
    log = open_log(n1)
    log.add(n1, "1", "2", "3", "4")
    consumed = log.result("consume", follow=True, limit=3, skip=["3"], fails=fails)
    assert texts_of(consumed) == ["1", "2", "3"]
    if language == "rust" and fails:  # a dropped consumer leaves the request to a task
        log.settles([n1], ["3", "4"])
    assert log.left(n1) == ["3", "4"]


@every_client
def test_an_unacknowledged_entry_comes_again_after_a_pause(nodes, open_log, stack):
    n1, _ = nodes
    proxy = stack.enter_context(Proxy(n1))
    log = open_log(proxy)
    log.add(n1, "done", "stuck")
    began = time.monotonic()
    consumed = log.result("consume", follow=True, limit=4, skip=["stuck"])
    # A slow machine can only make this longer.
    assert time.monotonic() - began >= 1.9
    assert texts_of(consumed) == ["done", "stuck", "stuck", "stuck"]
    assert len({entry[0] for entry in consumed["entries"][1:]}) == 1
    assert (len(polls(proxy)), len(acks(proxy))) == (3, 1)


@every_client
def test_a_gap_is_reported_and_its_entry_comes_late(nodes, open_log, language, capfd):
    n1, _ = nodes
    log = open_log(n1)
    for number in [1, 4]:
        log.arrive(n1, number)
    assert texts_of(log.result("consume", gap_wait=3600, follow=True, limit=1)) == ["1"]
    gap = [log.start_of_id(2), 2]
    # A consumer that stops at the end still waits for what is held back.
    consumed = log.result("consume", gap_wait=2, on_gap=True)
    assert [entry[1:] for entry in consumed["entries"]] == [["4", False, [gap]]]
    log.arrive(n1, 3)
    assert log.result("consume")["entries"][0][1:3] == ["3", True]
    if language == "rust":  # it has only `missing`
        return
    assert consumed["gaps"] == [gap]
    assert "missing" not in capfd.readouterr().err
    log.arrive(n1, 6)
    assert texts_of(log.result("consume", gap_wait=0.05, follow=True, limit=1)) == ["6"]
    warning = f"entries of a kvs log are missing: 1, starting at {log.start_of_id(5)}"
    eventually("the client warns", lambda: warning in capfd.readouterr().err)


@every_client
@pytest.mark.parametrize("call", ["append", "txn"])
def test_a_retry_after_a_lost_response_appends_once(nodes, open_log, stack, call):
    n1, n2 = nodes
    proxy = stack.enter_context(Proxy(n1))
    log = open_log(proxy, n2)
    proxy.inject(lambda request: request.forward() and None)
    step = {"append": {"prefix": log.prefix, "text": "once"}}
    result = log.result(call, value="once", txn={"success": [step]})
    assert len([it for it in proxy.requests if it.is_write]) == 2
    log.settles(nodes, ["once"])
    [[entry_id, *_]] = log.result("consume")["entries"]
    assert result == (entry_id if call == "append" else True)


@every_client
def test_an_append_in_doubt_does_not_go_to_another_node(nodes, open_log, stack):
    first, second = [stack.enter_context(Proxy(node)) for node in nodes]
    log = open_log(first, second, retry_for=2)
    first.inject(lambda request: request.forward() and first.stop())
    assert log.call("append", value="once") == {"error": "outcome_unknown"}
    assert not any(request.is_write for request in second.requests)
    log.settles(nodes, ["once"])


@every_client
def test_a_consumer_fails_over_with_its_acknowledgements(nodes, open_log, stack):
    n1, n2 = nodes
    first = stack.enter_context(Proxy(n1))
    log = open_log(first, n2)
    log.add(n1, "1", "2")
    log.settles(nodes, ["1", "2"])
    first.inject(lambda _: first.stop())
    consumer = log.start("consume", follow=True, limit=3)
    log.settles(nodes, [])
    log.add(n2, "3")
    assert texts_of(result_of(consumer)) == ["1", "2", "3"]
    assert log.left(n2) == []


@every_client
def test_a_consumer_waits_through_an_outage_but_a_batch_job_does_not(nodes, open_log, stack):
    n1, _ = nodes
    proxy = stack.enter_context(Proxy(n1))
    log = open_log(proxy, retry_for=0)
    log.add(n1, "1")
    consumer = log.start("consume", follow=True, limit=2)
    eventually("it polls again", lambda: len(polls(proxy)) >= 2)
    failed = []
    proxy.lasting_fault = lambda request: failed.append(request.path) or Response(502, b"", {})
    proxy.hang_up()
    eventually("it keeps trying", lambda: sum("/log/" in path for path in failed) >= 3)
    assert log.call("consume") == {"error": "unavailable"}
    assert log.call("consume", follow=True) == {"error": "unavailable"}
    proxy.lasting_fault = None
    log.add(n1, "2")
    assert texts_of(result_of(consumer)) == ["1", "2"]


@every_client
def test_a_consumer_leaves_a_member_that_is_cut_off(open_log):
    with Cluster("n1", "n2", "n3", settings=DETECTING_FAILURES) as cluster:
        n1, n2, _ = cluster.start()
        log = open_log(n1, n2)
        log.add(n1, "1")
        log.settles([n2], ["1"])
        consumer = log.start("consume", follow=True, limit=2)
        log.settles([n1, n2], [])
        n1.cut()
        log.add(n2, "2")
        assert texts_of(result_of(consumer)) == ["1", "2"]


@every_client
def test_an_entry_is_repeated_if_its_acknowledgement_dies_with_a_member(open_log):
    with Cluster("n1", "n2") as cluster, Proxy(cluster.nodes[0]) as first:
        n1, n2 = cluster.start()
        log = open_log(first, n2)
        log.add(n1, "1")
        log.settles([n2], ["1"])
        n1.cut()
        consumer = log.start("consume", follow=True, limit=2)
        eventually("the consumer has had the answer", lambda: len(polls(first)) >= 2)
        first.stop()
        entry, again = result_of(consumer)["entries"]
        assert entry == again and log.left(n2) == []


@every_client
def test_a_token_needs_only_the_right_that_a_call_uses(nodes, open_log):
    n1, _ = nodes
    till, reader = open_log(n1, scopes=["write"]), open_log(n1, scopes=["read"])
    forbidden = {"error": "forbidden"}
    assert till.result("append", value="1").startswith(f"{till.prefix}/n1@")
    assert till.call("append", key="elsewhere", value="1") == forbidden
    assert till.call("consume", follow=True) == till.call("complete") == forbidden
    assert reader.call("append", value="2") == forbidden
    assert reader.call("consume", key="elsewhere") == forbidden
    assert texts_of(reader.result("consume", limit=1, skip=["1"])) == ["1"]
    assert reader.call("consume", follow=True) == forbidden
    assert reader.call("complete", wait=PATIENCE) == {"error": "site_not_found"}
    assert reader.left(n1) == ["1"]


@every_client
def test_complete_names_a_site_until_its_entries_have_arrived(nodes, open_log, stack):
    hub, _ = nodes
    cluster, uplink, log = hub.cluster, Uplink(hub), open_log(hub)
    name = f"shop-{next(NUMBERS)}"
    terms = ["site", "add", name, "--write", log.prefix, "--hub", uplink.address]
    join = cluster.kvs("--url", hub.url, "--token", cluster.admin, *terms)
    until = int(time.time())
    # A site that has never connected has written nothing.
    assert log.result("complete", until=until, wait=PATIENCE) == [True, until, 1, []]
    shop = cluster.start_site(name, join)
    stack.callback(shop.kill)
    eventually("the site is ready", shop.is_ready)
    assert log.result("complete", wait=PATIENCE)[0] is True
    uplink.is_cut = True
    till = open_log(shop, scopes=[])
    assert till.result("append", value="offline").startswith(f"{log.prefix}/{name}@")
    assert till.call("consume") == till.call("complete") == {"error": "feature_disabled"}
    is_complete, until, sites, [behind, *members] = log.result("complete", wait=0.2)
    assert all(member[1] == "member" for member in members)
    assert (is_complete, sites, behind[0], behind[4]) == (False, 1, name, False)
    assert behind[1] in ("connected", "away") and behind[2] < until <= time.time()
    waiting = log.start("complete", wait=PATIENCE)
    uplink.is_cut = False
    assert result_of(waiting)[0] is True
    assert texts_of(log.result("consume")) == ["offline"]


@pytest.mark.parametrize("language", ["python", "javascript", "go"])
def test_the_program_in_the_guide_books_sales(language, project_for, nodes):
    n1, _ = nodes
    sale = n1.request("POST", "/log/sales/shop-7", "milk", {"content-type": "text/plain"}).json()
    program = Program([n1], project_for(language)["book"])
    program.prints(f"{sale['key']} milk")
    eventually("it is acknowledged", lambda: n1.get(f"/kv/{sale['key']}").status == 404)
    program.process.kill()


PYTHON_PROGRAMS = {
    "values": """
db = kvs_client.Client()
values = [{"total": 1299}, "text", b"\\xff", None]
for value in values:
    db.append(PREFIX, value)
with db.consume(PREFIX) as entries:
    for value, entry in zip(values, entries):
        assert entry.value == value
        entry.ack()
assert db.complete(PREFIX, "2h").until < db.complete(PREFIX).until
""",
    "close from another thread": """
db = kvs_client.Client()
db.append(PREFIX, 1)
entries = db.consume(PREFIX)
for entry in entries:
    entry.ack()
    threading.Timer(0.2, entries.close).start()
""",
    "break, and close the client": """
async def main():
    db = kvs_client.AsyncClient()
    await db.append(PREFIX, 1)
    async for entry in db.consume(PREFIX):
        entry.ack()
        break
    await db.close()
asyncio.run(main())
""",
    "cancelled": """
async def main():
    async with kvs_client.AsyncClient() as db:
        await db.append(PREFIX, 1)
        async def work():
            async with db.consume(PREFIX) as entries:
                async for entry in entries:
                    entry.ack()
                    task.cancel()
                    await asyncio.sleep(3600)
        task = asyncio.create_task(work())
        await asyncio.wait([task])
        assert task.cancelled() and not await db.list(PREFIX)
asyncio.run(main())
""",
}


@pytest.mark.parametrize("name", PYTHON_PROGRAMS)
def test_python_acknowledges_however_a_consumer_ends(name, project_for, nodes):
    n1, _ = nodes
    prefix = f"python/{next(NUMBERS)}"
    if "complete" in PYTHON_PROGRAMS[name]:
        terms = ["site", "add", prefix.replace("/", "-"), "--write", prefix]
        n1.cluster.kvs("--url", n1.url, "--token", n1.cluster.admin, *terms)
    source = f"import asyncio, threading, kvs_client\nPREFIX = {prefix!r}{PYTHON_PROGRAMS[name]}"
    variables = {**ENVIRONMENT, "KVS_URL": n1.url, "KVS_TOKEN": n1.cluster.admin}
    command = [project_for("python").home / "venv/bin/python", "-c", source]
    ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=PATIENCE)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert n1.get(f"/scan/{prefix}").json()["items"] == []
