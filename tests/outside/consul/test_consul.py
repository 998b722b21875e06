"""Consul's API on real nodes. It needs no program of Consul's; test_programs.py runs those."""

import base64
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from compare import differences
from rig import Cluster, eventually, request


@pytest.fixture
def node():
    with Cluster("n1") as cluster:
        yield cluster.start()[0]


@pytest.fixture
def nodes():
    with Cluster("n1", "n2", "n3") as cluster:
        yield cluster.start()


def index_of(response):
    return int(response.headers["X-Consul-Index"])


def session(node, token=None, **fields):
    return node.put("/v1/session/create", json.dumps(fields), token=token).json()["ID"]


def acquire(node, key, holder, **options):
    return node.put(f"/v1/kv/{key}?acquire={holder}", **options).json()


def held(node, path):
    """Starts a blocking query, and returns its index and its future once the node holds it."""
    index = index_of(node.get(path))
    waiting = lambda: b"kvs_http_waiting 1" in node.get("/metrics").body
    eventually("no request waits", lambda: not waiting())
    response = ThreadPoolExecutor().submit(node.get, f"{path}&index={index}&wait=10m")
    eventually("the query waits", waiting)
    return index, response


def test_responses_match_those_of_consul(node):
    count, found = differences(node.port, "kvs")
    assert count > 100 and not found, "\n".join(found)


def test_blocking_queries_wake_for_their_own_changes_only(node):
    node.put("/v1/kv/app/a", "1")
    changes = [
        ("app/a?", lambda: node.put("/kv/app/a", "2")),
        ("app/a?", lambda: node.request("DELETE", "/v1/kv/app/a")),
        ("app/a?", lambda: node.put("/v1/kv/app/a", "3")),
        ("ap?recurse", lambda: node.put("/v1/kv/apple", "1")),
        ("ap?recurse", lambda: node.request("DELETE", "/kv/apple")),
        ("app/?keys", lambda: node.put("/v1/kv/app/b/", "")),
        ("strong/a?recurse", lambda: node.put("/kv/strong/ab", "1")),
        ("strong/ab?", lambda: node.request("DELETE", "/v1/kv/strong/ab")),
    ]
    for query, change in changes:
        index, response = held(node, f"/v1/kv/{query}")
        node.put("/kv/other", "x")
        assert not response.done()
        change()
        assert index_of(response.result()) > index, query

    index = node.put("/kv/brief?ttl=1s", "x").json()["timestamp"]
    assert node.get(f"/v1/kv/brief?index={index}").status == 404


def test_a_list_wakes_for_an_older_write_that_arrives_in_a_merge(nodes):
    n1, n2, n3 = nodes
    n3.cut()
    n3.put("/v1/kv/routes/old", "written first")
    n1.put("/v1/kv/routes/new", "written later")
    n2.reads("routes/new", "written later")
    assert n3.get("/v1/kv/routes?recurse&consistent").status == 200
    index, response = held(n1, "/v1/kv/routes?recurse")
    assert index_of(n2.get(f"/v1/kv/routes?recurse&index={index}&wait=1ms")) == index
    n3.heal()
    assert [pair["Key"] for pair in response.result().json()] == ["routes/new", "routes/old"]
    assert index_of(response.result()) > index


def test_flags_travel_with_the_value_and_sessions_stay_behind(node):
    node.put("/v1/kv/a?flags=42", "x")
    assert node.get("/kv/a").headers["content-type"] == "application/octet-stream; consul-flags=42"
    assert acquire(node, "strong/a", session(node))
    exported = node.cluster.kvs("export", "--url", node.url)
    with Cluster("n2") as cluster:
        (other,) = cluster.start()
        assert (
            cluster.kvs("import", "-", "--url", other.url, input=exported)
            == "imported 2 records, 1 skipped"
        )
        assert other.get("/v1/kv/a").json()[0]["Flags"] == 42
        assert "Session" not in other.get("/v1/kv/strong/a").json()[0]


def test_swaps_through_all_nodes_lose_no_increment(nodes):
    def increment(node):
        for _ in range(20):
            while True:
                (pair,) = node.get("/v1/kv/strong/n").json()
                number = int(base64.b64decode(pair["Value"])) + 1
                if node.put(f"/v1/kv/strong/n?cas={pair['ModifyIndex']}", str(number)).json():
                    break

    nodes[0].put("/v1/kv/strong/n", "0")
    list(ThreadPoolExecutor(6).map(increment, nodes * 2))
    assert nodes[1].get("/v1/kv/strong/n?raw").body == b"120"


def test_the_keys_of_an_ended_session_go_at_once_and_keep_their_delay(node):
    holder = session(node, Behavior="delete")
    keys = ["strong/a", "strong/tree/b", "strong/web/1/x", "strong/web/1/y"]
    assert all(acquire(node, key, holder) for key in keys)
    assert node.get("/v1/kv/strong/web/?keys&separator=/").json() == ["strong/web/1/"]
    node.put(f"/v1/session/destroy/{holder}")
    assert node.request("DELETE", "/v1/kv/strong/a").json()
    assert node.request("DELETE", "/v1/kv/strong/tree?recurse").json()
    assert node.get("/v1/kv/strong/web/?keys&separator=/").status == 404
    assert not any(acquire(node, key, session(node)) for key in keys)


def test_a_lock_has_one_holder_through_all_nodes(nodes):
    holders = [(node, session(node)) for node in nodes * 2]
    for turn in range(20):
        start = threading.Barrier(len(holders))
        race = lambda pair: (start.wait(), acquire(pair[0], "strong/job", pair[1]))[1]
        won = list(ThreadPoolExecutor(len(holders)).map(race, holders))
        assert won.count(True) == 1
        node, winner = holders[won.index(True)]
        assert nodes[0].get("/v1/kv/strong/job").json()[0]["LockIndex"] == turn + 1
        assert node.put(f"/v1/kv/strong/job?release={winner}").json()


def test_a_cut_off_holder_is_told_and_loses_its_lock_after_twice_its_ttl_and_the_delay(nodes):
    n1, n2, n3 = nodes
    kept = session(n2, TTL="10s")
    began = time.monotonic()
    assert acquire(n3, "strong/job", session(n3, TTL="10s", LockDelay="2s"))
    _, monitor = held(n3, "/v1/kv/strong/job?consistent")
    _, contender = held(n1, "/v1/kv/strong/job?consistent")
    n3.cut()
    assert (monitor.result().status, monitor.result().body[:17]) == (500, b"No cluster leader")
    assert n3.get("/v1/kv/strong/job?stale").status == 200

    def renew_until(what, condition):
        eventually(what, lambda: n2.put(f"/v1/session/renew/{kept}") and condition())

    renew_until("the lock is free", contender.done)
    assert "Session" not in contender.result().json()[0]
    assert time.monotonic() - began >= 20
    renew_until("the delay is over", lambda: acquire(n1, "strong/job", kept))
    assert time.monotonic() - began >= 22
    assert len(n1.get("/scan/strong/.consul/sessions?consistency=quorum").json()["items"]) == 1


def test_a_restart_keeps_the_timers(node):
    assert acquire(node, "strong/job", session(node, TTL="10s", Behavior="delete"))
    node.kill()
    node.start()
    assert node.get("/v1/kv/strong/job").status == 200
    eventually("the key is deleted", lambda: node.get("/v1/kv/strong/job").status == 404)


def test_tokens_have_the_same_rights_as_in_the_native_api():
    with Cluster("n1", tokens=True, settings={"audit.enabled": True}) as cluster:
        (node,) = cluster.start()
        for key in ["app", "app/a", "apple", "strong/secret"]:
            node.put(f"/kv/{key}", "secret")
        app = cluster.token("read:app", "write:app", sub="app")
        swaps = cluster.token("cas:app")
        ann, bob = (cluster.token("write:strong/jobs", sub=sub) for sub in ["ann", "bob"])
        status = lambda token, *arguments: node.request(*arguments, token=token).status
        txn = lambda verb, key: ("PUT", "/v1/txn", json.dumps([{"KV": {"Verb": verb, "Key": key}}]))

        assert (
            request(node.port, "GET", "/v1/kv/app", headers={"X-Consul-Token": app}).status == 200
        )
        assert request(node.port, "GET", f"/v1/kv/app?token={app}").status == 200
        assert [status(token, "GET", "/v1/kv/app") for token in ["", "bad", swaps]] == [403] * 3
        assert node.get("/v1/kv/?keys", token=app).json() == ["app", "app/a"]
        assert status(app, "GET", "/v1/kv/strong/?recurse") == 404
        for verb in ["get", "set", "cas", "delete", "check-index", "check-not-exists"]:
            assert status(app, *txn(verb, "apple")) == 403, verb
        assert status(swaps, "PUT", "/v1/kv/app/b", "x") == 403
        assert status(swaps, "PUT", "/v1/kv/app/b?cas=0", "x") == 200
        assert status(swaps, "DELETE", "/v1/kv/app?recurse") == 403

        # A change that the token cannot see must not show in its index.
        index = index_of(node.get("/v1/kv/app?recurse", token=app))
        node.put("/kv/apple", "changed")
        assert index_of(node.get("/v1/kv/app?recurse", token=app)) == index
        assert status(app, "DELETE", "/v1/kv/app?recurse") == 200
        assert node.get("/v1/kv/a?keys").json() == ["apple"]

        assert [
            status(app, *it) for it in [("PUT", "/v1/session/create"), ("GET", "/v1/session/list")]
        ] == [403] * 2
        own = session(node, token=ann)
        assert acquire(node, "strong/jobs/a", own, token=ann)
        assert status(ann, "PUT", f"/v1/kv/strong/secret?acquire={own}") == 403
        assert [status(bob, "PUT", f"/v1/session/{it}/{own}") for it in ["renew", "destroy"]] == [
            403
        ] * 2
        for route in ["/kv", "/v1/kv"]:
            assert status(None, "DELETE", f"{route}/strong/.consul/sessions/{own}") == 403
        assert status(None, "GET", f"/v1/kv/strong/.consul/sessions/{own}") == 404
        assert status(None, "PUT", f"/v1/session/destroy/{own}") == 200

        def audited(*words):
            files = (cluster.home / "n1" / "audit").iterdir()
            lines = [line for file in files for line in file.read_text().splitlines()]
            assert not any(app in line for line in lines) and app not in node.log.read_text()
            return any(all(word in line for word in words) for line in lines)

        eventually("a lock is audited", lambda: audited('"ann"', "/v1/kv/{key}", "strong/jobs/a"))
        eventually("a denial is audited", lambda: audited('"app"', "forbidden", "/v1/txn"))


def test_limits_hold_and_lose_nothing():
    limits = {"value_bytes_max": 1 << 20, "body_bytes_max": 2 << 20, "txn_operations_max": 8}
    with Cluster("n1", settings={f"limits.{name}": it for name, it in limits.items()}) as cluster:
        (node,) = cluster.start()
        rejected = lambda *arguments: (lambda it: (it.status, b"too large" in it.body))(
            node.request(*arguments)
        )
        verbs = lambda verb, key, count: json.dumps([{"KV": {"Verb": verb, "Key": key}}] * count)
        for number in range(3):
            node.put(f"/v1/kv/large/{number}", bytes(1 << 20))
        assert rejected("PUT", "/v1/kv/large/0", bytes((1 << 20) + 1)) == (413, True)
        assert rejected("PUT", "/v1/kv/strong/a", bytes((512 << 10) + 1)) == (413, True)
        assert rejected("GET", "/v1/kv/large?recurse") == (413, True)
        assert rejected("PUT", "/v1/txn", verbs("get", "large/0", 3)) == (413, True)
        assert rejected("PUT", "/v1/txn", verbs("delete", "large/0", 9))[0] == 413
        assert rejected("PUT", "/v1/session/create", json.dumps({"Name": "x" * 5000})) == (
            413,
            True,
        )
        assert len(node.get("/v1/kv/large?keys").json()) == 3
        assert (
            len(base64.b64decode(node.get("/v1/kv/large/0?recurse").json()[0]["Value"])) == 1 << 20
        )
        node.put("/cluster/mode", '{"mode": "read_only"}')
        assert node.request("DELETE", "/v1/kv/large?recurse").status == 500


def test_the_rate_limit_holds():
    with Cluster("n1", tokens=True, settings={"limits.requests_per_second": 5}) as cluster:
        (node,) = cluster.start()
        token = cluster.token("read:")
        limited = eventually(
            "429",
            lambda: next(
                (
                    it
                    for it in [node.get("/v1/kv/a", token=token) for _ in range(20)]
                    if it.status == 429
                ),
                None,
            ),
        )
        assert limited.headers["Retry-After"]


def test_a_scan_lists_the_values_that_are_json(node):
    for key, value in [("b", '{"targets": ["b:1"]}'), ("a", '{"n":\n1.10}'), ("c", "no JSON")]:
        node.put(f"/v1/kv/sd/{key}", value)
    listed = node.get("/scan/sd?format=values")
    assert listed.body == b'[{"n":\n1.10},{"targets": ["b:1"]}]'
    assert listed.headers["ETag"] == node.get("/scan/sd").headers["ETag"]
    assert (
        node.get("/scan/sd?format=values", headers={"If-None-Match": listed.headers["ETag"]}).status
        == 304
    )
    assert node.get("/scan/strong/none?format=values&consistency=quorum").body == b"[]"
    assert node.get("/scan/sd?format=values&limit=1").status == 400
