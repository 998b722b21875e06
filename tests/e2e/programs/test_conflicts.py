"""Every client lists, merges and resolves the conflicts of an office and a shop, on real nodes."""

import itertools
import json
import re
from contextlib import ExitStack
from functools import partial

import pytest
from callers import LIBRARIES, PATIENT, Program, start_caller
from faults import Proxy
from projects import CONFLICTS, HERE, SUFFIXES
from rig import PATIENCE, Cluster, Uplink, eventually

NUMBERS = itertools.count()
ABSENT, UNKNOWN = "ABSENT", "UNKNOWN"
LARGE = 2**64 + 1
JSON = "application/json"
every_client = pytest.mark.parametrize("language", LIBRARIES)


class Scene:
    """A shop that shares a prefix with the office. `third` is a member that writes nothing."""

    def __init__(self, members, folder):
        (self.office, self.third), number = members, next(NUMBERS)
        self.cluster, self.uplink = self.office.cluster, Uplink(self.office)
        self.name, self.prefix = f"shop-{number}", f"{folder}/{number}"
        terms = ["--write", self.prefix, "--hub", self.uplink.address]
        self.shop = self.cluster.start_site(self.name, self.kvs("site", "add", self.name, *terms))
        eventually("the shop is ready", self.shop.is_ready)

    def kvs(self, *words):
        return self.cluster.kvs("--url", self.office.url, "--token", self.cluster.admin, *words)

    def write(self, node, name, value, query="", content_type=JSON):
        """A `value` in bytes is the text of the JSON."""
        path, token = f"/kv/{self.prefix}/{name}{query}", "" if node is self.shop else None
        if value == ABSENT:
            assert node.request("DELETE", path, token=token).status == 200
        else:
            text = value if isinstance(value, bytes) else json.dumps(value)
            node.put(path, text, content_type, token=token)

    def read(self, name, node=None):
        token = "" if node is self.shop else None
        response = (node or self.third).get(f"/kv/{self.prefix}/{name}", token=token)
        return ABSENT if response.status == 404 else response.json()

    def envelope(self, name):
        return self.third.get(f"/kv/{self.prefix}/{name}?format=envelope").json()

    def settles(self, values):
        for node, (name, value) in itertools.product(
            [self.office, self.third, self.shop], values.items()
        ):
            eventually(f"{node.name} has {name}", partial(self.has, node, name, value))

    def has(self, node, name, value):
        return self.read(name, node) == value

    def go_offline(self, bases):
        bases = {name: base for name, base in bases.items() if base != ABSENT}
        for name, base in bases.items():
            self.write(self.office, name, base)
        self.settles(bases)
        self.uplink.is_cut = True

    def reconnect(self, names, winners):
        self.uplink.is_cut = False
        self.settles(winners)
        eventually("the reports arrive", lambda: self.reported() == sorted(names))

    def conflict(self, **cases):
        """Each case has a base, the shop's write, and the office's, which wins."""
        self.go_offline({name: base for name, (base, _, _) in cases.items()})
        for name, (_, lost, winner) in cases.items():
            self.write(self.shop, name, lost)
            self.write(self.office, name, winner)
        self.reconnect(cases, {name: winner for name, (_, _, winner) in cases.items()})

    def reported(self):
        items = self.third.get(f"/superseded/{self.prefix}").json()["items"]
        return sorted(item["key"].removeprefix(f"{self.prefix}/") for item in items)


class Client:
    """Uses the third member through a proxy, with a token for the scene's prefix."""

    def __init__(self, caller, proxy, prefix):
        self.caller, self.proxy, self.prefix = caller, proxy, prefix

    def start(self, call, **fields):
        usual = {"client": "c", "url": self.proxy.url, "key": self.prefix, **PATIENT}
        return self.caller.start(call=call, **usual | fields)

    def call(self, call, **fields):
        return self.start(call, **fields).result(PATIENCE)

    def resolve(self, answer, **fields):
        """Returns how many reports it has resolved, and the arguments of its function's runs."""
        count, runs = self.call("resolve", answer=answer, **fields)["result"]
        return count, [[*map(parsed, run)] for run in runs]

    def merge(self, *sides):
        texts = [side if side in (ABSENT, UNKNOWN) else json.dumps(side) for side in sides]
        answer = self.call("merge", sides=texts)
        return parsed(answer["result"]) if "result" in answer else answer


def parsed(side):
    return side if side in (ABSENT, UNKNOWN) else json.loads(side)


def unordered(rows):
    return sorted(json.dumps(row, sort_keys=True) for row in rows)


def is_resolve(request):
    return request.path.startswith("/resolve/")


def is_listing(request):
    return request.path.startswith("/superseded/") and not request.is_write


@pytest.fixture(scope="module")
def members():
    with Cluster(
        "office", "third", tokens=True, settings={"limits.value_bytes_max": 50_000}
    ) as cluster:
        yield cluster.start()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def scene(members, stack):
    scene = Scene(members, "cases")
    stack.callback(scene.shop.kill)
    return scene


@pytest.fixture
def db(language, project_for, scene, stack):
    token = scene.cluster.token(f"read:{scene.prefix}", f"write:{scene.prefix}")
    caller = start_caller(language, scene.cluster, project_for, KVS_TOKEN=token)
    stack.callback(caller.stop)
    return Client(caller, stack.enter_context(Proxy(scene.third)), scene.prefix)


def start_resolver(language, member, project_for, stack):
    token = member.cluster.token("read:products", "write:products")
    if language == "rust":
        assert re.findall(r"```rust\n(.*?)```", CONFLICTS, re.S) == [
            (HERE / "resolver.rs").read_text()
        ]
        caller = start_caller(language, member.cluster, project_for, KVS_TOKEN=token)
        stack.callback(caller.stop)
        caller.start(client="c", url=member.url, call="resolver", **PATIENT)
    else:
        program = Program([member], project_for(language)["resolver"], KVS_TOKEN=token, KVS_CA="")
        stack.callback(program.process.kill)


@pytest.mark.parametrize("member", ["office", "third"])
@pytest.mark.parametrize("language", [*SUFFIXES, "rust"])
def test_the_resolver_in_the_guide_merges_eight_edits_on_each_side(
    language, member, members, project_for, stack
):
    scene = Scene(members, "products")
    stack.callback(scene.shop.kill)
    start_resolver(language, getattr(scene, member), project_for, stack)
    base = {"id": LARGE, "note": None, "stock": 0, "price": 0, "sale": True, "new": True}
    shop, office = (scene.shop, "stock", "sale"), (scene.office, "price", "new")
    cases = {
        f"{winner}-wins-{stock}-{price}": (order, {"stock": stock, "price": price})
        for winner, order in [("office", [shop, office]), ("shop", [office, shop])]
        for stock, price in [(1, 1), (1, 8), (8, 1), (2, 5), (8, 8)]
    }
    scene.go_offline(dict.fromkeys(cases, base))
    for name, (order, edits) in cases.items():
        for node, changed, deleted in order:
            kept = {field: value for field, value in base.items() if field != deleted}
            for number in range(edits[changed]):
                scene.write(node, name, {**kept, changed: number + 1})
    merged = {name: {"id": LARGE, "note": None, **edits} for name, (_, edits) in cases.items()}
    scene.reconnect([], merged)


@every_client
def test_a_merge_names_the_fields_in_conflict_and_never_guesses_a_base(db):
    assert db.merge({"a": 1, "b": 1}, {"a": LARGE, "b": 1}, {"a": 1}) == {"a": LARGE}
    assert db.merge(ABSENT, {"a": None}, {"b": 1}) == {"a": None, "b": 1}
    assert db.merge(1, 1, None) is None
    assert db.merge(None, None, [1]) == [1]
    assert db.merge(UNKNOWN, ABSENT, ABSENT) == ABSENT
    refusal = {"error": "merge_conflict", "fields": ["/a"]}
    assert db.merge({"a": 1}, {"a": 2}, {"a": 3, "b": 1}) == refusal
    for sides in [(UNKNOWN, {"a": 1}, {}), ({}, ABSENT, {"a": 1}), ({}, {}, UNKNOWN)]:
        assert db.merge(*sides) == {"error": "not_mergeable"}


@every_client
def test_reports_are_followed_through_an_outage_listed_and_dismissed(scene, db):
    following = db.start("reports", follow=True, limit=2, retry_for=0, client="follower")
    eventually("it has begun to follow", lambda: sum(map(is_listing, db.proxy.requests)) >= 2)
    db.proxy.inject(lambda _: None, is_listing)
    eventually("a poll fails", lambda: not db.proxy.fault)
    scene.go_offline({"a": 0, "b": 0})
    for name, first, second in [("a", scene.shop, scene.office), ("b", scene.office, scene.shop)]:
        scene.write(first, name, 1)
        scene.write(second, name, 2)
    scene.reconnect("ab", {"a": 2, "b": 2})
    values, shop = ["0", "1", "2", "concurrent"], scene.name
    rows = [
        [f"{scene.prefix}/a", *values, shop, None, shop, "office", False],
        [f"{scene.prefix}/b", *values, None, "office", "office", shop, False],
    ]
    assert sorted(following.result(PATIENCE)["result"]) == rows
    assert sorted(db.call("reports")["result"]) == rows
    assert db.call("dismiss") == {"result": [[True, False]] * 2}
    assert (scene.reported(), scene.read("a"), scene.read("b")) == ([], 2, 2)


@every_client
def test_unknown_absent_and_null_are_kept_apart(scene, db):
    cases = {
        "created": (ABSENT, {"a": 1}, {"b": 1}),
        "null-base": (None, 1, 2),
        "null-lost": (1, None, 2),
        "null-won": (1, 2, None),
        "delete-lost": (1, ABSENT, 2),
        "delete-won": (1, 2, ABSENT),
        "deleted-since": (1, ABSENT, 2),
        "far": ({"a": 0, "b": 0}, {"a": 1, "b": 0}, {"a": 0}),
    }
    scene.go_offline({name: base for name, (base, _, _) in cases.items()})
    for number in range(40):
        scene.write(scene.shop, "far", {"a": -number, "b": 0})
    for name, (_, lost, winner) in cases.items():
        scene.write(scene.shop, name, lost)
        scene.write(scene.office, name, winner)
    scene.reconnect(cases, {name: winner for name, (_, _, winner) in cases.items()})
    scene.write(scene.third, "deleted-since", ABSENT)
    seen = cases | {"far": (UNKNOWN, *cases["far"][1:]), "deleted-since": (1, ABSENT, ABSENT)}

    count, runs = db.resolve(UNKNOWN)
    assert (count, unordered(runs)) == (0, unordered(seen.values()))
    assert db.resolve("merge")[0] == 2
    assert (scene.read("created"), scene.read("far")) == ({"a": 1, "b": 1}, {"a": 0})
    left = cases.keys() - {"created", "deleted-since"}
    assert scene.reported() == sorted(left)
    assert db.resolve("lost")[0] == len(left)
    scene.reconnect([], {name: cases[name][1] for name in left})


@every_client
def test_a_resolved_value_keeps_its_expiry_its_type_and_its_numbers(language, scene, db):
    kind, precise = "application/vnd.product+json", b'{"a": 0.12345678901234567890123, "b": 0}'
    base, ours, theirs = {"a": 0, "b": 0}, {"a": 0, "b": 1}, {"a": 1, "b": 0}
    names = ["back", "kept", "precise"]
    scene.go_offline(dict.fromkeys(names, base))
    scene.write(scene.shop, "back", theirs, "?ttl=2h", kind)
    for name, value in [("kept", theirs), ("precise", precise)]:
        scene.write(scene.shop, name, value)
    scene.write(scene.office, "back", ABSENT)
    scene.write(scene.office, "kept", ours, "?ttl=1h", kind)
    scene.write(scene.office, "precise", ours)
    scene.reconnect(names, {**dict.fromkeys(names, ours), "back": ABSENT})
    before = {name: scene.envelope(name) for name in names[1:]}

    db.resolve("merge")
    kept = scene.envelope("kept")
    assert kept["data"] == {"a": 1, "b": 1}
    assert (kept["content_type"], kept["expires_at"]) == (kind, before["kept"]["expires_at"])
    if language in ("go", "rust"):
        assert b"0.12345678901234567890123" in scene.third.get(f"/kv/{scene.prefix}/precise").body
        assert scene.reported() == ["back"]
    else:
        assert (scene.envelope("precise"), scene.reported()) == (
            before["precise"],
            ["back", "precise"],
        )

    assert db.resolve("lost")[0] == 1
    back = scene.envelope("back")
    lifetime = db.call("expiry", key=back["key"])["result"] - back["timestamp"] / 1e6
    assert (back["data"], back["content_type"], round(lifetime / 600)) == (theirs, kind, 12)


@every_client
def test_a_resolver_loses_no_write_in_a_race(scene, db):
    base, lost, winner = {"a": 0, "b": 0}, {"a": 1, "b": 0}, {"a": 0, "b": 1}
    names = ["changed/k", "dismissed/k", "unanswered/k"]
    scene.go_offline(dict.fromkeys(names, base))
    for name in names:
        scene.write(scene.shop, name, lost)
        scene.write(scene.office, name, winner)
    scene.reconnect(names, dict.fromkeys(names, winner))
    once, merged = [[base, lost, winner]], {"a": 1, "b": 1}

    def resolve(folder, fault):
        db.proxy.inject(fault, is_resolve)
        result = db.resolve("merge", key=f"{scene.prefix}/{folder}")
        assert not db.proxy.fault
        return *result, scene.read(f"{folder}/k")

    later = {**winner, "c": 1}

    def change(request):
        scene.write(scene.third, "changed/k", later)
        return request.forward()

    def dismiss(request):
        scene.third.request("DELETE", request.path.replace("/resolve/", "/superseded/"))
        return request.forward()

    assert resolve("changed", change) == (1, [*once, [base, lost, later]], {**merged, "c": 1})
    assert resolve("dismissed", dismiss) == (0, once, winner)
    assert resolve("unanswered", lambda it: it.forward() and None)[1:] == (once, merged)
    assert scene.reported() == []


@every_client
def test_a_conflict_that_cannot_be_resolved_does_not_stop_a_resolver(scene, db):
    half, deep = "x" * 30_000, json.loads("[" * 127 + "]" * 127)
    scene.conflict(
        both=({"a": 0}, {"a": 1}, {"a": 2}),
        deep=({}, {"a": deep}, {"b": 1}),
        large=({}, {"a": half}, {"b": half}),
        plain=({}, {"a": 1}, {"b": 1}),
    )
    assert db.resolve("merge")[0] == 1
    assert (scene.read("plain"), scene.reported()) == ({"a": 1, "b": 1}, ["both", "deep", "large"])


@pytest.mark.parametrize("language", ["python", "javascript"])
def test_a_function_that_forgets_to_return_loses_nothing(language, scene, project_for, capfd):
    scene.conflict(k=(0, 1, 2))
    project = project_for(language)
    source = (project.home / f"resolver.{project.suffix}").read_text()
    forgets = "print()" if language == "python" else "{}"
    source = source.replace("products", scene.prefix).replace(
        "db.merge(base, current, lost)", forgets
    )
    (project.home / f"forgetful.{project.suffix}").write_text(source)
    assert Program([scene.third], project["forgetful"], KVS_CA="").process.wait(PATIENCE) == 1
    assert "the function must return the new value" in capfd.readouterr().err
    assert (scene.reported(), scene.read("k")) == (["k"], 2)


@every_client
def test_a_resolver_skips_what_it_cannot_trust_or_read(scene, db):
    scene.conflict(k=({"a": 0, "b": 0}, {"a": 1, "b": 0}, {"a": 0}))

    def resolve_with(edit):
        def serve(request):
            response = request.forward()
            page = response.json()
            edit(page["items"][0])
            return response._replace(body=json.dumps(page).encode())

        db.proxy.inject(serve, is_listing)
        return db.resolve("merge")

    def omit(envelope):
        envelope["omitted"] = bool(envelope.pop("data"))

    assert resolve_with(lambda report: report.update(causal="let_go")) == (0, [])
    assert resolve_with(lambda report: omit(report["lost"])) == (0, [])
    runs = [[UNKNOWN, {"a": 1, "b": 0}, {"a": 0}]]
    assert resolve_with(lambda report: omit(report["base"])) == (0, runs)

    scene.kvs("site", "remove", scene.name)
    eventually("the report is unverified", lambda: db.call("reports")["result"][0][-1])
    assert db.resolve("lost") == (0, [])
    assert (scene.reported(), scene.read("k")) == (["k"], {"a": 0})
