"""One table of cases for every client and the command line, on real nodes behind faulty proxies.

The cases mostly wait, so they run concurrently, and each test only reports the result of one.

No case races a timer. A client gets generous timeouts unless the case waits for one of them, and
a `SlowClock` controls the timers that have no option.
"""

import itertools
import json
import threading
import time
from collections import namedtuple
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from uuid import UUID

import pytest
from callers import LIBRARIES, PATIENT, SlowClock, start_caller, version_of
from faults import Proxy
from rig import PATIENCE, Cluster, eventually
from rig.nodes import Response

UNKNOWN = {"error": "outcome_unknown"}
CONCURRENT_CASES = 48
# The timeout of a case that waits for it to expire. The case's other requests must fit into it.
TIMEOUT = 20
# Seconds for which a client sends the `Kvs-Seen` token of a write.
SEEN_LIFETIME = 30

# The value of the key before and after a call.
Call = namedtuple("Call", "before after")
CALLS = {
    "read": Call("old", "old"),
    "list": Call("old", "old"),
    "put": Call("old", "new"),
    "delete": Call("old", None),
    "cas": Call("old", "new"),
    "create": Call(None, "new"),
    "update": Call(None, "new"),
    "txn": Call("old", "new"),
    "patch in a txn": Call(None, '{"n":1}'),
    "increment": Call(None, "1"),
}
READS = ["read", "list"]
CONDITIONAL = ["cas", "create", "update", "txn"]
WRITES = [call for call in CALLS if call not in READS]
# What happens to the first try, and the calls that it happens to.
FAULTS = {
    "refused": CALLS,
    "request lost": CALLS,
    "request lost, rival writes": CONDITIONAL,
    "request late": WRITES,  # it arrives after the call has returned
    "answer lost": CALLS,
    "answer lost, rival undoes": WRITES,  # so that a repeated call would take effect again
    "answer late": CALLS,
}


class Scene:
    """What one case has to itself: a key, a client and its proxies."""

    def __init__(self, stack, number, language, start, caller, nodes):
        self.stack, self.language, self.start, self.caller = stack, language, start, caller
        # The stranger asks for tokens, and never gets the others' writes.
        self.n1, self.n2, self.stranger = nodes
        self.name = f"case-{number}"
        self.key = f"{self.name}/key"
        self.gate = threading.Lock()
        self.options = {**PATIENT}  # of the client, which the first call creates
        if language == "cli":
            # Its probe of a node gives up after two seconds.
            self.use_slow_clock()

    def use_variables(self, **variables):
        """Moves the client to a process of its own, so that no other case shares its environment."""
        self.caller = self.start(**variables)
        self.stack.callback(self.caller.stop)

    def use_slow_clock(self):
        self.clock = SlowClock(self.n1.cluster, self.name)
        self.use_variables(**self.clock.variables(self.language))

    def connect(self, *nodes, **options):
        """Gives the client a proxy for each node, and returns them."""
        self.proxies = [self.stack.enter_context(Proxy(one, self.gate, **options)) for one in nodes]
        return self.proxies

    def call(self, call, **fields):
        url = ",".join(proxy.url for proxy in self.proxies)
        fields = {"key": self.key, **self.options, **fields}
        return self.caller(client=self.name, url=url, call=call, **fields)

    def result(self, call, **fields):
        answer = self.call(call, **fields)
        assert "result" in answer, answer
        return answer["result"]

    def perform(self, call, version=None, old="old"):
        """Makes one of CALLS."""
        key = self.key
        if call == "list":
            return self.call("list", key=key.rpartition("/")[0])
        if call in ("cas", "create", "delete_if"):
            return self.call("cas" if call == "create" else call, expected=version, value="new")
        if call == "txn":
            compare = [{"key": key, "expected": {"text": old}}]
            put = {"put": {"key": key, "text": "new"}}
            return self.call("txn", txn={"compare": compare, "success": [put]})
        if call == "increment" and self.language == "cli":
            return self.call("patch", value='[{"op": "increment", "path": ""}]')
        if call == "increment":
            return self.call("increment", by=1)
        if call == "patch in a txn":
            patch = [{"op": "increment", "path": "/n"}]
            return self.call("txn", txn={"success": [{"patch": {"key": key, "patch": patch}}]})
        return self.call(call, value="new")

    def value(self, node):
        response = node.get(f"/kv/{self.key}")
        assert response.status in (200, 404), response
        return response.body.decode() if response.status == 200 else None

    def settles(self, value):
        """Waits until both nodes have the value. A strong key has it at once."""
        for node in [self.n1] if self.key.startswith("strong/") else [self.n1, self.n2]:
            eventually(f"{node.name} has {value}", lambda: self.value(node) == value)

    def set(self, value, node):
        """Writes the key without the client, and returns the version."""
        if value is None:
            assert node.request("DELETE", f"/kv/{self.key}").status == 200
            version = None
        else:
            version = version_of(node.put(f"/kv/{self.key}", value).json())
        self.settles(value)
        return version

    def swap(self, node, uuid, text):
        """Swaps the key without the client, and returns the status."""
        body = json.dumps({"expected": {"uuid": uuid}, "text": text})
        return node.request("POST", f"/cas/{self.key}", body).status

    def writes(self):
        return [one for proxy in self.proxies for one in proxy.requests if one.is_write]

    def effects(self):
        """Returns the versions that the nodes have stored for the client."""
        versions = []
        for response in [one.response for one in self.writes() if one.response]:
            if response.status < 300:
                body = response.json()
                results = [it for one in body.get("results", [{"": body}]) for it in one.values()]
                versions += [version_of(it) for it in results if version_of(it) not in versions]
        return versions


def fails_once(scene, call, kind, fault, then):
    """The first try fails. Then its node either answers again or is gone, leaving another node."""
    is_strong, is_gone, is_cli = kind == "strong", then == "another node", scene.language == "cli"
    if is_strong:
        scene.key = f"strong/@{scene.key}"
    before, after = CALLS[call]
    version = before and scene.set(before, scene.n1)
    first, second = scene.connect(scene.n1, scene.n2 if is_gone else scene.n1)
    has_happened = Future()
    is_pinned = not is_strong
    timeout = TIMEOUT if fault == "answer late" else 0
    if timeout:
        scene.options["timeout"] = timeout
    if is_pinned and is_gone and call in WRITES and fault != "refused":
        # No retry can succeed, so the call lasts until the client gives up.
        scene.options["retry_for"] = timeout + 5

    def happen(request):
        with scene.gate:
            if is_gone:
                first.stop(but=request.connection)
            if fault.startswith("answer"):
                assert request.forward().status < 300, request.response
                scene.settles(after)
            if "rival" in fault:
                scene.set("rival" if "writes" in fault else before, scene.n2)
        has_happened.set_result(request)
        if fault == "answer late":
            # A library times out. The command line is more patient, and gets its answer.
            if is_cli:
                scene.clock.advance(10)
            request.wait_for_hangup(10 if is_cli else PATIENCE)
            return request.response

    if fault == "refused":
        first.stop()
    else:
        if not is_cli:
            # HTTP libraries like to repeat what fails on a kept connection.
            scene.result("read", key="other")
        first.inject(happen, lambda it: it.is_write or (call in READS and scene.name in it.path))
    answer = scene.perform(call, version)
    tries = scene.writes()
    if fault != "refused":
        request = has_happened.result(PATIENCE)
        if fault == "request late":
            request.forward()

    if call in READS:
        found = {"value": "old", "version": version} if call == "read" else {scene.key: "old"}
        assert answer == {"result": found}
        return

    # A client must find out what happened if it can, and must not guess if it cannot.
    has_rival = fault == "request lost, rival writes"
    if is_cli:
        # It does not look for strong keys in a transaction, and so never repeats one.
        cannot_know = fault != "refused" and (is_pinned or call == "txn")
    else:
        cannot_know = fault != "refused" and is_pinned and (is_gone or has_rival)
    assert "result" in answer or (cannot_know and answer == UNKNOWN), answer
    assert answer == UNKNOWN or not cannot_know or (is_cli and fault == "answer late"), answer
    if is_pinned and fault != "refused":
        assert not [one for one in second.requests if one.is_write]
    if not (is_cli and is_strong):
        uuid = tries[0].headers["idempotency-key"]
        same = [one for one in tries if one.headers["idempotency-key"] == uuid]
        assert UUID(uuid).version == 7 and "kvs-retry" not in same[0].headers
        assert fault == "refused" or all(one.headers["kvs-retry"] == "true" for one in same[1:])

    effects = scene.effects()
    assert len(effects) <= 1, effects
    if has_rival:
        before, after = "rival", "rivalnew"
    if answer != UNKNOWN:
        has_lost = has_rival and call != "update"
        assert bool(effects) != has_lost
        result = answer["result"]
        if call in ("cas", "create") and has_lost:
            assert (result["swapped"], result["value"]) == (False, "rival")
        elif call in ("cas", "create"):
            assert result == {"swapped": True, "version": effects[0], "value": None}
        elif call == "increment" and not is_cli:
            assert result == 1
        elif call in ("update", "txn"):
            assert result == (after if call == "update" else not has_lost)
    scene.settles(after if effects and "undoes" not in fault else before)


def swaps_by_each_expectation(scene, kind):
    if kind == "strong":
        scene.key = f"strong/{scene.key}"
    [proxy] = scene.connect(scene.n1)
    assert scene.result("read") is None
    absent = {"swapped": False, "version": None, "value": None}
    assert scene.result("cas", expected={"timestamp": 1}, value="no") == absent
    version = None
    for fields in [(), ("uuid", "timestamp"), ("uuid",), ("timestamp",)]:
        expected, value = {name: version[name] for name in fields} or None, f"by {fields}"
        won = scene.result("cas", expected=expected, value=value)
        assert json.loads(scene.writes()[-1].body)["expected"] == (expected or {"absent": True})
        version = won["version"]
        current = {"value": value, "version": version}
        assert won["swapped"] and scene.result("read") == current
        assert scene.result("cas", expected=expected, value="no") == {"swapped": False, **current}
    if scene.language != "cli":
        scene.result("update", value="!")
        assert json.loads(scene.writes()[-1].body)["expected"] == version


def a_lost_swap_has_a_large_value_if_the_token_may_read_it(scene):
    node, value = scene.stranger, "x" * 100_000
    current = {"value": value, "version": version_of(node.put(f"/kv/{scene.key}", value).json())}
    [proxy] = scene.connect(node)
    lose = partial(scene.result, "cas", expected={"timestamp": 1}, value="no")
    assert lose() == {"swapped": False, **current}
    proxy.token = node.cluster.token(f"cas:{scene.name}")
    assert lose() == {"swapped": False, **current, "value": None}


def a_repeated_put_does_not_bring_back_a_swapped_version(scene):
    """The proxy sends the retry to another node."""
    [first] = scene.connect(scene.n1)
    swapped = Future()

    def lose_the_answer(request):
        with scene.gate:
            uuid = request.forward().json()["uuid"]
            scene.settles("open")
            first.node = scene.n2
            swapped.set_result((uuid, scene.swap(scene.n2, uuid, "A")))

    first.inject(lose_the_answer)
    answer = scene.call("put", value="open")
    uuid, status = swapped.result(PATIENCE)
    assert (status, scene.swap(scene.n2, uuid, "B")) == (200, 412)
    assert answer == (UNKNOWN if scene.language == "cli" else {"result": None})
    scene.settles("A")


def reads_its_own_write_after_a_failover(scene, write, read):
    scene.use_slow_clock()
    version = scene.set("old", scene.n1)
    scene.stranger.put(f"/kv/{scene.key}", "stale")
    first, *_ = scene.connect(scene.n1, scene.stranger, scene.n2, keeps_connections=False)
    assert "result" in scene.perform(write, version)
    value = "oldnew" if write == "update" else CALLS[write].after
    scene.settles(value)
    [version] = scene.effects()
    first.stop()
    result = scene.perform(read, version, value)["result"]
    if read in READS:
        found = {"read": value and {"value": value, "version": version}, "list": {scene.key: value}}
        assert result == found[read]
    else:
        assert len(scene.effects()) == 2
    assert scene.value(scene.stranger) == "stale"
    assert not any("kvs-retry" in one.headers for one in scene.writes())


def waits_for_a_lost_write_only_for_a_while(scene, put):
    scene.use_slow_clock()
    scene.stranger.put(f"/kv/{scene.key}", "stale")
    first, second, last = scene.connect(scene.n1, scene.n2, scene.stranger, keeps_connections=False)

    def lose_the_answer(request):
        with scene.gate:
            request.forward()
            scene.settles("new")
            first.node = scene.n2

    if put == "already stored":
        first.inject(lose_the_answer)
    scene.result("put", value="new")
    first.stop()
    second.stop()
    # The slow clock needs 100 seconds for the rest of the lifetime.
    scene.clock.advance(SEEN_LIFETIME - 5)
    with ThreadPoolExecutor() as pool:
        read = pool.submit(scene.result, "read")
        [refusal, *_] = eventually(
            "the stranger answers", lambda: [it.response for it in last.requests if it.response]
        )
        scene.clock.advance(5)
    assert refusal.json().get("code") == "not_seen_yet"
    assert read.result()["value"] == "stale"


def keeps_and_sends_only_the_latest_tokens(scene):
    scene.use_slow_clock()
    [proxy] = scene.connect(scene.n1)

    def sent(call, key):
        scene.result(call, key=key)
        return {*proxy.requests[-1].headers.get("kvs-seen", "").split(",")} - {""}

    for key in [f"{scene.key}/{number}" for number in [*range(17), 0]] + [f"{scene.key}-other"]:
        scene.result("put", key=key, value="new")
    tokens = [one.response.headers["kvs-seen"] for one in scene.writes() if one.response[0] < 300]
    assert sent("list", scene.key) == {*tokens[-17:-1]}
    assert scene.result("list") == {f"{scene.key}/{number}": "new" for number in range(17)}

    # It would take a node long to write so many keys.
    outcome = b'{"succeeded":true,"failed":[],"results":[]}'
    headers = {"Kvs-Seen": tokens[0], "Kvs-Node": "00000000-0000-0000-0000-000000000001"}
    proxy.inject(lambda _: Response(200, outcome, headers))
    puts = [{"put": {"key": f"many/{number}", "text": ""}} for number in range(9_999)]
    assert scene.result("txn", txn={"success": puts})
    assert sent("read", f"{scene.key}-other") == {tokens[-1]}
    assert sent("read", f"{scene.key}/0") == set()


def a_proxys_error_leaves_the_outcome_in_doubt(scene, call, status):
    """The proxy would send a retry to another node, where only a strong write is safe."""
    is_strong = call == "strong cas"
    scene.key = f"strong/{scene.key}" if is_strong else scene.key
    version = None if call == "create" else scene.set("old", scene.n1)
    first, _ = scene.connect(scene.n1, scene.n2)
    # Some gateways have errors in JSON.
    error = Response(int(status), b'{"code": "overloaded", "detail": ""}', {})
    first.inject(lambda request: request.forward() and error)
    answer = scene.perform(call.removeprefix("strong "), version)
    assert answer["result"]["swapped"] if is_strong else answer == UNKNOWN
    assert (len(scene.writes()), len(scene.effects())) == (1 + is_strong, 1)


def hang(request):
    request.wait_for_hangup(PATIENCE)


def refuse(_):
    """Answers like a node that is stopping, which leaves no doubt."""
    headers = {"Kvs-Node": "00000000-0000-0000-0000-000000000001", "Retry-After": "1"}
    problem = {"type": "", "title": "", "status": 503, "code": "shutting_down", "detail": ""}
    return Response(503, json.dumps(problem).encode(), headers)


def returns_to_its_first_node(scene, key):
    first, second = scene.connect(scene.n1, scene.n2)
    first.inject(refuse)
    put = partial(scene.result, "put", key=f"{key}/{scene.key}", value="new")
    assert put() and second.requests
    eventually("it returns", lambda: put() and sum(it.is_write for it in first.requests) > 1)
    assert sum(it.path.startswith("/health/") for it in first.requests) >= 5


def a_deadline_does_not_move_local_calls(scene):
    first, second = scene.connect(scene.n1, scene.n2)
    first.lasting_fault = lambda it: hang(it) if "/kv/slow" in it.path else it.forward()
    assert scene.call("read", key="slow", deadline=1) == {"error": "cancelled"}
    scene.result("update", value="new")
    assert not second.requests


def calls_that_cannot_fail_over_still_leave_a_dead_node(scene, why):
    first, _ = scene.connect(scene.n1, scene.n2)
    if why == "in doubt":
        first.lasting_fault = lambda _: Response(503, b"", {})
        call = partial(scene.call, "cas", value="new")
    else:
        first.lasting_fault = hang
        call = partial(scene.call, "read", key=f"{why}/{scene.key}", deadline=3, timeout=7)
    eventually("a call succeeds", lambda: "result" in call())


def uploads_slowly_but_not_to_a_frozen_node(scene):
    frozen, slow = scene.connect(scene.stranger, scene.stranger)
    frozen.lasting_fault, slow.upload_bytes_per_second = hang, 125_000
    # The upload takes 16 seconds. If the probe before it times out, the client tries again.
    assert scene.result("put", value="x" * 2_000_000, timeout=7)
    assert len(scene.writes()) == 1 and len(scene.value(scene.stranger)) == 2_000_000


def takes_its_timeouts_from_its_options(scene):
    [proxy] = scene.connect(scene.n1)
    proxy.inject(lambda request: request.wait_for_hangup(9) or request.forward())
    assert scene.result("put", value="new", retry_for=0)
    proxy.inject(lambda request: None)
    assert scene.call("put", value="new") == UNKNOWN
    assert len(scene.writes()) == 2


def has_the_everyday_calls(scene, kind):
    scene.key = f"{kind}/{scene.key}"
    scene.connect(scene.n1)
    hours_left = lambda: round((scene.result("expiry") - time.time()) / 3600)
    assert scene.result("history") == [] and not scene.result("touch", ttl=1)
    assert scene.result("update", value="a", ttl=3600) == "a" and hours_left() == 1
    assert scene.result("update", value="b", ttl=7200) == "ab" and hours_left() == 1
    assert scene.result("touch", ttl=7200) and hours_left() == 2
    assert scene.result("touch") and scene.result("expiry") is None
    old, new = scene.result("put", value="old"), scene.result("put", value="")
    assert scene.result("read") == {"value": "", "version": new}
    assert scene.result("delete_if", expected=old) == {
        "swapped": False,
        "version": new,
        "value": "",
    }
    assert not scene.result("delete_if")["swapped"]
    deleted = scene.result("delete_if", expected=new)
    assert deleted["swapped"] and scene.result("read") is None
    assert not scene.result("delete_if", expected=new)["swapped"]
    assert scene.result("delete_if")["swapped"]
    # The history of a strong key may lag, and skip versions.
    if kind == "local":
        latest = [[None, deleted["version"], True], ["", new, False], ["old", old, False]]
        assert scene.result("history")[:3] == latest


def increments_and_patches_set_a_ttl_only_on_a_new_key(scene, kind):
    scene.key = f"{kind}/{scene.key}"
    [proxy] = scene.connect(scene.n1)
    hours_left = lambda: round((scene.result("expiry") - time.time()) / 3600)
    # The answer to the request that creates the key is lost.
    proxy.inject(lambda it: it.forward() and None, lambda it: "if-none-match" in it.headers)
    assert scene.result("increment", by=5, ttl=3600) == 5 and hours_left() == 1
    assert scene.result("increment", by=-7, ttl=7200) == -2 and hours_left() == 1
    scene.result("delete")
    # A rival creates the key between the client's two requests.
    create = lambda: scene.n1.put(f"/kv/{scene.key}?ttl=1h", "10", "application/json")
    proxy.inject(lambda it: create() and it.forward(), lambda it: "if-none-match" in it.headers)
    assert scene.result("increment", by=1, ttl=7200) == 11 and hours_left() == 1
    scene.key += "/document"
    test = {"patch": [{"op": "test", "path": "", "value": 0}], "ttl": 7200}
    assert scene.call("patch", **test) == {"error": "precondition_failed"}
    assert scene.result("patch", patch={"a": 1, "b": 2}, ttl=3600) == {"a": 1, "b": 2}
    assert scene.result("patch", patch=[{"op": "remove", "path": "/a"}]) == {"b": 2}
    assert scene.call("patch", **test) == {"error": "precondition_failed"} and hours_left() == 1
    assert scene.call("increment", by=1) == {"error": "patch_failed"}


def updates_of_one_key_take_turns(scene, kind):
    scene.key = f"{kind}/{scene.key}"
    scene.connect(scene.n1)
    update = partial(scene.result, "update", value="x")
    with ThreadPoolExecutor(20) as pool:
        assert {*pool.map(lambda _: len(update()), range(20))} == {*range(1, 21)}
    assert len(scene.writes()) == 20
    if scene.language != "rust":
        assert update(nested=scene.key) == "x" * 20 + "nestedx"


def a_waiting_update_keeps_its_deadline(scene):
    [proxy] = scene.connect(scene.n1)
    is_over = threading.Event()
    # So large a swap gets 100 seconds more than the timeout, and the next update's wait does not.
    large = "x" * 1_000_000
    proxy.inject(lambda request: is_over.wait(PATIENCE) and request.forward())
    update = partial(scene.call, "update", timeout=TIMEOUT, retry_for=0)
    with ThreadPoolExecutor() as pool:
        pool.submit(update, value=large)
        eventually("it has the turn", scene.writes)
        cancelled = scene.language == "python" or update(value="y", deadline=0.1)["error"]
        late = update(value="y")
        is_over.set()
    assert cancelled in (True, "cancelled") and late == {"error": "update_timeout"}
    assert update(value="z")["result"].removeprefix(large) == "z"


def backs_off_after_a_conflict_on_a_strong_key(scene):
    scene.key = f"strong/{scene.key}"
    [proxy] = scene.connect(scene.n1)
    headers, times = {"Kvs-Node": "00000000-0000-0000-0000-000000000001"}, []

    def conflict(request):
        times.append(time.monotonic())
        if len(times) > 40:
            return request.forward()
        code, status = ("precondition_failed", 412) if request.is_write else ("key_not_found", 404)
        return Response(status, json.dumps({"code": code, "detail": ""}).encode(), headers)

    proxy.lasting_fault = conflict
    assert scene.result("update", value="x") == "x"
    # The 20 pauses add up to 4 s on average, and practically never to less than this.
    assert times[40] - times[0] > 0.7


def a_full_register_fails_at_once(scene):
    scene.key = f"strong/@{scene.key}"
    for number in range(4):
        assert scene.n1.put(f"/kv/{scene.key}{number}", "x" * 520_000).status == 201
    scene.connect(scene.n1, scene.n2)
    assert scene.call("put", value="x" * 20_000) == {"error": "storage_full"}
    assert len(scene.writes()) == 1


def lists_versions_up_to_a_limit_and_from_the_quorum(scene):
    folder = f"strong/@{scene.name}"
    [proxy] = scene.connect(scene.n2)
    put = lambda key: [key, "x", version_of(scene.n1.put(f"/kv/{key}", "x").json())]
    rows = [put(f"{folder}/{name}") for name in "abc"]
    scope = lambda: proxy.requests[-1].response.headers["kvs-scope"]
    assert scene.result("entries", key=folder) == rows and scope() == "quorum"
    assert scene.result("entries", key=folder, quorum=True, limit=2) == rows[:2]
    eventually("it has a copy", lambda: scene.result("entries", key=folder, local=True) == rows)
    assert scope() == "local"
    assert scene.call("entries", quorum=True) == {"error": "bad_request"}


def a_watch_yields_the_values_and_then_the_changes_and_starts_again_after_a_reset(scene):
    first, _ = scene.connect(scene.n1, scene.stranger)
    key, change = scene.key, partial(scene.result, "watch", key=scene.name)
    before = scene.set("before", scene.n1)
    change()
    assert [change(), change()] == [["put", key, "before", before], ["ready", ""]]
    large = scene.set("x" * 70_000, scene.n1)
    assert change() == ["put", key, "x" * 70_000, large]
    first.hang_up()
    scene.set(None, scene.n1)
    assert change() == ["delete", key]
    other = version_of(scene.stranger.put(f"/kv/{key}", "other").json())
    first.stop()
    assert [change() for _ in range(3)] == [
        ["reset", ""],
        ["put", key, "other", other],
        ["ready", ""],
    ]


def a_watch_of_changes_says_when_it_may_have_missed_some(scene):
    first, _ = scene.connect(scene.n1, scene.n2)
    key, change = scene.key, partial(scene.result, "watch", key=scene.name)
    scene.set("before", scene.n1)
    change(changes_only=True)
    versions = [scene.set(value, scene.n1) for value in ["a", "b"]]
    assert change() == ["put", key, "a", versions[0]]
    first.hang_up()
    scene.set(None, scene.n1)
    assert [change(), change()] == [["put", key, "b", versions[1]], ["delete", key]]
    scene.n1.put(f"/kv/{key}?ttl=1s", "x" * 70_000)
    assert [change()[:3], change()] == [["put", key, None], ["expire", key]]
    first.stop()
    assert change() == ["reset", ""]


def a_slow_reader_gets_each_value_once_and_then_the_changes(scene, when):
    """A node hangs up on a client that stops reading, and cannot resume a list of values."""
    node, keys = scene.stranger, [f"{scene.key}/{number:03}" for number in range(500)]
    # Together, the values are more than the sockets can buffer.
    puts = [{"put": {"key": key, "text": "x" * 16_000}} for key in keys]
    for at in range(0, len(puts), 50):
        txn = json.dumps({"success": puts[at : at + 50]})
        assert node.request("POST", "/txn", txn).status == 200
    [proxy] = scene.connect(node)
    is_watch = lambda request: request.path.startswith("/watch/")
    expected = [["put", key] for key in keys] + [["ready", ""]]
    if when == "after a reset":
        # The node's own reset then arrives on a connection that has been ready.
        empty = b"event: reset\nid: 0\ndata: {}\n\nevent: ready\nid: 0\ndata: {}\n\n"
        proxy.inject(lambda request: request.stream(empty), is_watch)
        expected = [["ready", ""], ["reset", ""], *expected]
    change = partial(scene.result, "watch", key=scene.name)
    change()
    seen = [change()[:2] for _ in expected[: -len(keys)]]  # up to the first value
    has_read_all = lambda: any(it.has_sent_ready for it in proxy.requests)
    eventually("the client reads on without its caller", has_read_all)
    proxy.hang_up()
    node.put(f"/kv/{scene.key}", "later")
    assert seen + [change()[:2] for _ in keys] == expected
    assert change()[:3] == ["put", scene.key, "later"]


def a_watch_outlasts_a_proxys_error_page_in_the_middle_of_its_stream(scene, variable=None):
    if variable:
        scene.use_variables(**{variable: "1"})
    [proxy] = scene.connect(scene.n1)
    change = partial(scene.result, "watch", key=scene.name)
    change()
    assert change() == ["ready", ""]
    [watch] = [it for it in proxy.requests if it.path.startswith("/watch/")]
    watch.connection.sendall(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n")
    proxy.hang_up()
    scene.set("later", scene.n1)
    assert change()[:3] == ["put", scene.key, "later"]


def a_mirror_passes_nodes_that_refuse_it_and_outlasts_a_proxys_404(scene):
    refusing, dead, last = scene.connect(scene.n1, scene.n1, scene.n2)
    busy = Response(429, b"", {})
    refusing.lasting_fault = lambda it: busy if it.path.startswith("/watch") else it.forward()
    dead.stop()
    assert scene.result("mirror") == {}
    missing = Response(404, b"", {})
    last.lasting_fault = lambda it: missing if it.path.startswith("/watch") else it.forward()
    last.hang_up()
    eventually("it tries again", lambda: sum("/watch" in it.path for it in last.requests) > 2)
    assert not scene.result("mirror_connected")
    last.lasting_fault = None
    scene.set("new", scene.n1)
    eventually("it has the value", lambda: scene.result("mirror") == {scene.key: "new"})


def waits_for_copies_on_the_node_that_took_the_write(scene, write):
    first, second = scene.connect(scene.n1, scene.n2)
    scene.set("old", scene.n1)
    is_refused = write == "put"
    if is_refused:
        first.inject(refuse)
    assert "result" in scene.perform(write)
    writer = second if is_refused else first
    # A call for another key moves the client on to the other node.
    writer.inject(refuse)
    scene.result("put", key=f"{scene.name}/other", value="x")
    assert scene.result("copies", by=2, ttl=PATIENCE) == 2
    assert scene.call("copies", by=3, ttl=1) == {"error": "bad_request"}
    assert sum(it.path.startswith("/copies") for it in writer.requests) == 2


def a_frozen_node_does_not_use_up_a_wait_for_a_lock(scene):
    frozen, _ = scene.connect(scene.n1, scene.n2)
    frozen.lasting_fault = hang
    assert scene.result("lock", key=f"strong/{scene.key}", ttl=600, wait=2 * TIMEOUT)


def a_holder_that_is_cut_off_stops_before_the_next_begins(scene):
    """The holder has a third of the TTL to stop, so that must outlast a stall of the machine."""
    scene.key = f"strong/{scene.key}"
    [proxy] = scene.connect(scene.n1)
    # One write takes the lock, and a second one begins the lease.
    is_held = lambda: len(scene.effects()) >= 2
    proxy.lasting_fault = lambda request: hang(request) if is_held() else request.forward()
    with ThreadPoolExecutor() as pool:
        holding = pool.submit(scene.result, "lock", ttl=2 * TIMEOUT, hold=PATIENCE)
        eventually("it holds the lock", is_held)
        standby = {"client": f"{scene.name}-standby", "url": scene.n2.url, **PATIENT}
        successor = scene.caller(call="lock", key=scene.key, ttl=600, **standby)["result"]
    (_, ended, token), (began, _, next_token) = holding.result(), successor
    assert ended < began and token < next_token


def a_caller_that_gives_up_leaves_no_lock(scene, how):
    """Its request wins after the call has ended."""
    scene.key = f"strong/{scene.key}"
    [proxy] = scene.connect(scene.n1)
    lock = partial(scene.call, "lock", ttl=600)
    scene.set("another holder", scene.n1)
    assert lock(wait=0) == {"error": "lock_timeout"}
    scene.set(None, scene.n1)
    has_ended = threading.Event()
    proxy.lasting_fault = lambda request: has_ended.wait(PATIENCE) and request.forward()
    assert lock(**{how: TIMEOUT}) == {"error": "lock_timeout" if how == "wait" else "cancelled"}
    has_ended.set()
    eventually("the request wins", scene.effects)
    scene.settles(None)
    assert "result" in lock(wait=0)


def table(language):
    """Yields each case as a function and its arguments."""
    if language != "cli":
        # This case waits for a lock to expire, so it starts first.
        yield (a_holder_that_is_cut_off_stops_before_the_next_begins,)
    for when in ["at the start", "after a reset"]:
        yield a_slow_reader_gets_each_value_once_and_then_the_changes, when
    for fault, calls in FAULTS.items():
        thens = ["another node"] if fault == "refused" else ["same node", "another node"]
        for call, kind, then in itertools.product(calls, ["local", "strong"], thens):
            if language != "cli" or call not in ("update", "patch in a txn"):
                yield fails_once, call, kind, fault, then
    yield swaps_by_each_expectation, "local"
    yield swaps_by_each_expectation, "strong"
    yield (a_repeated_put_does_not_bring_back_a_swapped_version,)
    for status in ["503", "524"]:
        yield a_proxys_error_leaves_the_outcome_in_doubt, "strong cas", status
    if language == "cli":
        return
    yield (a_lost_swap_has_a_large_value_if_the_token_may_read_it,)
    for call in [*CONDITIONAL, "put", "delete", "delete_if", "touch"]:
        yield a_proxys_error_leaves_the_outcome_in_doubt, call, "503"
    for status in ["200", "408", "500", "502", "504", "524"]:
        yield a_proxys_error_leaves_the_outcome_in_doubt, "update", status
    for kind in ["local", "strong"]:
        yield returns_to_its_first_node, kind
        yield has_the_everyday_calls, kind
        yield increments_and_patches_set_a_ttl_only_on_a_new_key, kind
        yield updates_of_one_key_take_turns, kind
    yield calls_that_cannot_fail_over_still_leave_a_dead_node, "in doubt"
    if language != "python":
        yield calls_that_cannot_fail_over_still_leave_a_dead_node, "local"
        yield calls_that_cannot_fail_over_still_leave_a_dead_node, "strong"
        yield (a_deadline_does_not_move_local_calls,)
    yield (uploads_slowly_but_not_to_a_frozen_node,)
    yield (takes_its_timeouts_from_its_options,)
    yield (a_waiting_update_keeps_its_deadline,)
    yield (backs_off_after_a_conflict_on_a_strong_key,)
    yield (a_full_register_fails_at_once,)
    yield (lists_versions_up_to_a_limit_and_from_the_quorum,)
    yield (a_watch_yields_the_values_and_then_the_changes_and_starts_again_after_a_reset,)
    yield (a_watch_of_changes_says_when_it_may_have_missed_some,)
    yield (a_watch_outlasts_a_proxys_error_page_in_the_middle_of_its_stream,)
    if language == "asyncio":
        # Its parser in pure Python raises other errors.
        yield (
            a_watch_outlasts_a_proxys_error_page_in_the_middle_of_its_stream,
            "AIOHTTP_NO_EXTENSIONS",
        )
    yield (a_mirror_passes_nodes_that_refuse_it_and_outlasts_a_proxys_404,)
    yield (a_frozen_node_does_not_use_up_a_wait_for_a_lock,)
    yield a_caller_that_gives_up_leaves_no_lock, "wait"
    yield a_caller_that_gives_up_leaves_no_lock, "deadline"
    for write in ["put", "txn"]:
        yield waits_for_copies_on_the_node_that_took_the_write, write
    yield (keeps_and_sends_only_the_latest_tokens,)
    yield waits_for_a_lost_write_only_for_a_while, "stored"
    yield waits_for_a_lost_write_only_for_a_while, "already stored"
    for write in ["put", "delete", "cas", "update", "txn"]:
        yield reads_its_own_write_after_a_failover, write, "read"
    for read in ["list", "delete", "cas", "update", "txn"]:
        yield reads_its_own_write_after_a_failover, "put", read


@pytest.fixture(scope="module")
def outcomes(request, language, project_for):
    """Starts the selected cases of a language, and returns a future for each."""
    tests = [it.callspec.params for it in request.session.items if it.originalname == "test_case"]
    cases = [test["case"] for test in tests if test["language"] == language]
    with Cluster("n1", "n2") as cluster, Cluster("n3", tokens=True) as other:
        start = partial(start_caller, language, cluster, project_for)
        caller = start()
        nodes = cluster.start() + other.start()

        def run(number, function, *arguments):
            with ExitStack() as stack:
                function(Scene(stack, number, language, start, caller, nodes), *arguments)

        pool = ThreadPoolExecutor(CONCURRENT_CASES)
        futures = {case: pool.submit(run, number, *case) for number, case in enumerate(cases)}
        yield futures
        pool.shutdown(cancel_futures=True)


def all_cases():
    for language in [*LIBRARIES, "cli"]:
        for case in table(language):
            name = "-".join([language, case[0].__name__, *case[1:]])
            yield pytest.param(language, case, id=name.replace(",", "").replace(" ", "_"))


@pytest.mark.parametrize("language, case", [*all_cases()], scope="module")
def test_case(case, outcomes):
    outcomes[case].result()


@pytest.fixture(scope="module")
def pair():
    with Cluster("n1", "n2") as cluster:
        yield cluster.start()


@pytest.mark.parametrize("language", LIBRARIES)
def test_a_late_put_does_not_bring_back_a_swapped_version_by_a_merge(language, pair, project_for):
    n1, n2 = pair
    caller = start_caller(language, n1.cluster, project_for)
    with ExitStack() as stack:
        scene = Scene(stack, language, language, None, caller, [n1, n2, None])
        [first] = scene.connect(n1)
        # The proxy holds the first attempt back, and sends the retry to another node.
        first.inject(lambda request: setattr(first, "node", n2))
        n1.cut()
        stack.callback(n1.heal)
        scene.result("put", value="open")
        uuid = n2.get(f"/kv/{scene.key}?format=envelope").json()["uuid"]
        assert scene.swap(n2, uuid, "A") == 200
        first.node = n1
        assert first.requests[0].forward().status == 201
        n1.heal()
        scene.settles("open")
        assert scene.swap(n2, uuid, "B") == 412
