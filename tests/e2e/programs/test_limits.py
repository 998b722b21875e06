"""What a client holds stays bounded: its connections, a response, an event and its token."""

import json
import resource
import subprocess
import threading
import time
from contextlib import suppress
from functools import partial

import pytest
from callers import LIBRARIES, PATIENT, start_caller
from faults import Proxy
from projects import SUFFIXES, rust_example
from rig import PATIENCE, Cluster, eventually
from rig.nodes import Response

IN_FLIGHT_MAX = 64
RESPONSE_MIB_MAX = 128
NODE_ID = "00000000-0000-0000-0000-000000000001"
# The blocking client has one request for each of its caller's threads.
queueing = pytest.mark.parametrize("language", [it for it in LIBRARIES if it != "python"])


@pytest.fixture
def node():
    with Cluster("n1") as cluster:
        yield cluster.start()[0]


@pytest.fixture
def proxy(node):
    with Proxy(node) as proxy:
        yield proxy


@pytest.fixture
def driver(language, node, project_for):
    driver = start_caller(language, node.cluster, project_for)
    yield driver
    driver.stop()


@pytest.fixture
def start(driver, proxy):
    """Starts a call through the proxy, and returns a future."""
    return partial(driver.start, client="c", url=proxy.url, **PATIENT)


def outcomes(calls):
    return [call.result(PATIENCE).get("error", "ok") for call in calls]


@queueing
def test_thousands_of_calls_at_once_need_few_files(driver, node):
    read = partial(driver.start, client="c", url=node.url, call="read", key="a")
    assert outcomes([read(timeout=PATIENCE, retry_for=0)]) == ["ok"]
    # Go and Node.js raise their limit when they start.
    resource.prlimit(driver.process.pid, resource.RLIMIT_NOFILE, (256, 256))
    node.freeze()
    calls = [read() for _ in range(3000)]
    node.thaw()
    # On a busy machine, the node sheds some. A retry would also hide a lack of files.
    ended = outcomes(calls)
    assert set(ended) <= {"ok", "overloaded"} and ended.count("ok") > len(calls) / 2


@queueing
@pytest.mark.parametrize("crowd", ["strong", "local", "in-doubt"])
def test_a_crowd_that_hangs_holds_up_neither_other_calls_nor_a_lock(start, proxy, crowd):
    stuck, is_over = [], threading.Event()

    def hold_back(request):
        if "/crowd/" in request.path and not is_over.is_set():
            if crowd == "in-doubt" and "kvs-retry" not in request.headers:
                return None
            stuck.append(request)
            is_over.wait(PATIENCE)
        return request.forward()

    proxy.lasting_fault = hold_back
    put = partial(start, call="put", value="x")
    calls = [put(key=f"{crowd}/crowd/{number}") for number in range(100)]
    eventually("the crowd hangs", lambda: len(stuck) >= IN_FLIGHT_MAX)
    other = put(key="strong/other" if crowd == "local" else "other")
    assert outcomes([other, start(call="lock", key="strong/lock", ttl=600)]) == ["ok", "ok"]
    if crowd != "in-doubt":
        assert outcomes([put(key=f"{crowd}/unsent", deadline=0.2)]) == ["cancelled"]
    assert len(stuck) == IN_FLIGHT_MAX
    is_over.set()
    assert {*outcomes(calls)} == {"ok"}
    assert not [it for it in proxy.requests if "unsent" in it.path]


@queueing
def test_waits_for_locks_hold_up_no_call(start, proxy):
    def hang(it):
        return it.wait_for_hangup(PATIENCE) if "/cas/" in it.path else it.forward()

    proxy.lasting_fault = hang
    for number in range(IN_FLIGHT_MAX + 1):
        start(call="lock", key=f"strong/{number}", ttl=600)
    eventually("they all wait", lambda: len(proxy.requests) > IN_FLIGHT_MAX)
    assert outcomes([start(call="read", key="strong/a")]) == ["ok"]


@queueing
def test_the_time_in_a_queue_that_moves_does_not_count(start, proxy):
    """The last calls queue for longer than both limits, and then still have time for a retry."""
    problem = {"type": "", "title": "", "status": 429, "code": "rate_limited", "detail": ""}
    busy = Response(429, json.dumps(problem).encode(), {"Kvs-Node": NODE_ID})
    proxy.lasting_fault = lambda request: time.sleep(2) or request.forward()
    proxy.inject(lambda _: busy, lambda _: len(proxy.requests) == 7 * IN_FLIGHT_MAX)
    put = partial(start, call="put", value="x", timeout=10, retry_for=10)
    calls = [put(key=f"k{number}") for number in range(7 * IN_FLIGHT_MAX)]
    assert {*outcomes(calls)} == {"ok"}
    assert len(proxy.requests) == len(calls) + 1


@queueing
def test_a_queue_for_a_frozen_node_fails_in_time_and_without_doubt(start, proxy):
    proxy.lasting_fault = lambda request: request.wait_for_hangup(PATIENCE)
    put = partial(start, call="put", value="x", timeout=5, retry_for=0)
    ended = outcomes([put(key=f"k{number}") for number in range(1000)])
    assert {*ended} == {"outcome_unknown", "unavailable"} and ended.count("unavailable") > 500
    unsent = {f"/kv/k{number}" for number, code in enumerate(ended) if code == "unavailable"}
    assert not unsent & {request.path.partition("?")[0] for request in proxy.requests}


@pytest.mark.parametrize("language", ["rust"])
def test_calls_that_are_not_polled_do_not_keep_their_slots(start):
    assert outcomes([start(call="read_beside_unpolled", key="a")]) == ["ok"]


@pytest.mark.parametrize("language", LIBRARIES)
@pytest.mark.parametrize("call, status", [("read", 200), ("read", 503), ("watch", 200)])
def test_a_client_hangs_up_on_an_endless_response_or_event(start, proxy, call, status):
    sent = 0

    def flood(request):
        nonlocal sent
        head = f"HTTP/1.1 {status} X\r\nKvs-Node: {NODE_ID}\r\nConnection: close\r\n\r\ndata: "
        with suppress(OSError):
            request.connection.sendall(head.encode())
            while sent < 2 * RESPONSE_MIB_MAX:
                request.connection.sendall(b"x" * (1 << 20))
                sent += 1

    proxy.inject(flood, lambda request: "/endless" in request.path)
    assert outcomes([start(call=call, key="endless", retry_for=0)]) != ["ok"]
    assert sent < 2 * RESPONSE_MIB_MAX


@pytest.mark.parametrize("language", [*SUFFIXES, "rust", "cli"])
def test_a_token_file_that_is_too_large_is_refused(language, node, project_for):
    if language == "cli":
        program = [node.cluster.binary, "get", "a"]
    else:
        program = rust_example("swap") if language == "rust" else project_for(language)["swap"]
    (node.cluster.home / "token").write_text("x" * (64 * 1024 + 1))
    variables = {"KVS_URL": node.url, "KVS_TOKEN_FILE": "token"}
    run = node.cluster.spawn(program, variables, stderr=subprocess.PIPE, text=True)
    _, errors = run.communicate(timeout=PATIENCE)
    assert run.returncode and "token file" in errors and "larger than" in errors, errors
