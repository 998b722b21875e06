"""Every client reads the past, continues a list and deletes a prefix, on a real node."""

import json
import time

import pytest
from callers import LIBRARIES, PATIENT, start_caller
from faults import Proxy
from rig import Cluster, eventually

pytestmark = pytest.mark.parametrize("language", LIBRARIES)


@pytest.fixture
def node():
    with Cluster("n1", settings={"revision_history_depth": 3}) as cluster:
        yield cluster.start()[0]


@pytest.fixture
def proxy(node):
    with Proxy(node) as proxy:
        yield proxy


@pytest.fixture
def call(language, project_for, proxy):
    caller = start_caller(language, proxy.node.cluster, project_for)
    yield lambda call, key, **it: caller(
        client="c", url=proxy.url, call=call, key=key, **PATIENT, **it
    )
    caller.stop()


def moment():
    """Returns a time in milliseconds that is between all earlier writes and all later ones."""
    at = time.time_ns() // 1_000_000 + 1
    eventually("the time has passed", lambda: time.time_ns() // 1_000_000 > at)
    return at


def fill(node, keys, text):
    for start in range(0, len(keys), 100):
        steps = [{"put": {"key": key, "text": text}} for key in keys[start : start + 100]]
        assert node.request("POST", "/txn", json.dumps({"success": steps})).status == 200


def pairs(answer):
    return [(key, text) for key, text, _ in answer["result"]]


def test_a_deleted_prefix_is_read_as_it_was_and_page_by_page(node, call):
    keys = [f"p/a +&{number:04}" for number in range(1100)]
    fill(node, [*keys, "p", "pa"], "old")
    at = moment()
    fill(node, [keys[0], "p/new"], "new")
    assert pairs(call("entries", "p", after_key=keys[-2])) == [(keys[-1], "old"), ("p/new", "new")]
    assert call("delete_prefix", "p") == {"result": 1101}
    assert call("list", "") == {"result": {"p": "old", "pa": "old"}}

    assert call("get", keys[0], at=at) == {"result": "old"}
    assert call("get", "p/new", at=at) == call("get", keys[0]) == {"result": None}
    then = [(key, "old") for key in keys]
    assert pairs(call("entries", "p", at=at)) == then
    assert pairs(call("entries", "p", at=at, after_key=keys[9], limit=1050)) == then[10:1060]


def test_an_unknown_past_names_its_keys_and_how_far_back_the_node_knows(node, call):
    fill(node, ["p/busy", "p/calm"], "old")
    at = moment()
    for number in range(6):
        node.put("/kv/p/busy", str(number))
    for refusal in [call("get", "p/busy", at=at), call("entries", "p", at=at)]:
        earliest = refusal.pop("earliest")
        assert refusal == {"error": "past_unknown", "keys": ["p/busy"]}
        assert at < earliest * 1000 < moment()
    assert call("get", "p/calm", at=at) == {"result": "old"}
    assert call("get", "strong/a", at=at) == {"error": "bad_request"}


def test_a_prefix_delete_is_retried_and_spares_the_whole_store_and_strong_keys(node, proxy, call):
    fill(node, ["p/a", "q/a"], "x")
    assert call("delete_prefix", "") == {"error": "bad_request"}
    assert call("delete_prefix", "strong/a") == {"error": "strong_prefix"}
    proxy.inject(lambda request: request.forward() and None)
    assert call("delete_prefix", "p") == {"result": 0}
    assert call("list", "") == {"result": {"q/a": "x"}}
