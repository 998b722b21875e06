"""What is on the screen is current, or says that it is not."""

import json
import os
import random
import re
from contextlib import ExitStack, contextmanager
from datetime import datetime, timezone

import pytest
from browser import announces, check_accessible, click, save, shows, sign_in, tab
from playwright.sync_api import expect
from rig import DETECTING_FAILURES, Cluster, Uplink, eventually

JSON = "application/json"


def test_a_lost_write_follows_its_key_and_its_report(page, hub):
    other = hub.cluster.nodes[1]
    other.cut()
    for node in [other, hub]:
        for key in ["a", "b"]:
            node.put(f"/kv/{key}", f"from {node.name}")
    other.heal()
    page.goto(f"{hub.url}/ui/#/lost")
    card = page.locator("section", has=page.get_by_role("link", name="a", exact=True))
    expect(card).to_contain_text("Keep the winner")
    expect(page.locator("section")).to_have_count(2)
    other.put("/kv/a", "newer")
    expect(card.get_by_role("group", name="Current value")).to_have_text("newer")
    expect(card.get_by_role("button")).to_have_text(
        ["Restore the lost write", "Keep the current value"]
    )
    check_accessible(page)

    # Neither button acts on a value that the card has not shown.
    page.route("**/superseded/?*", lambda route: route.abort())
    shows(page, "may be out of date")
    hub.put("/kv/a", "unseen")
    for choice in ["Restore the lost write", "Keep the current value"]:
        click(card, choice)
        announces(page, "the conflict is still open")
    assert hub.get("/kv/a").body == b"unseen"
    page.unroute("**/superseded/?*")
    expect(card).to_contain_text("unseen")

    (report,) = hub.get("/superseded/b").json()["items"]
    other.request("DELETE", f"/superseded/b?uuid={report['lost']['uuid']}")
    expect(page.locator("section h2")).to_have_text(["a"])


def test_a_filtered_list_is_read_again_after_a_reset(page, node):
    for key in ["item/gone", "item/kept", "other"]:
        node.put(f"/kv/{key}", "x")
    page.goto(f"{node.url}/ui/#/keys?filter=item")
    matches = page.locator(".matches li")
    expect(matches).to_have_text(["item/gone", "item/kept"])
    page.route("**/watch/**", lambda route: route.abort())
    node.kill()
    node.start()
    node.request("DELETE", "/kv/item/gone")
    node.put("/kv/item/added", "x")
    shows(page, "The page is not receiving changes")
    page.unroute("**/watch/**")
    expect(matches).to_have_text(["item/added", "item/kept"])
    expect(page.locator("#banner")).to_be_empty()
    node.put("/kv/item/late", "x")
    shows(page, "3 matches.")


def test_a_member_that_is_cut_off_cannot_tell_whether_a_site_is_connected(page):
    with Cluster("n1", "n2", settings=DETECTING_FAILURES) as cluster:
        n1, n2 = cluster.start()
        terms = ["--read", "config", "--hub", Uplink(n2).address, "--url", n2.url]
        cluster.start_site("van", cluster.kvs("site", "add", "van", *terms))
        page.goto(f"{n1.url}/ui/#/sites")
        shows(page, "Connected 1")
        n1.cut()
        shows(page, "This member cannot tell")
        expect(page.get_by_role("row", name="van")).to_contain_text("Cannot tell")
        check_accessible(page)
        click(page, "Cluster", "link")
        shows(page, "This member cannot tell")
        expect(page.get_by_text("No site is connected")).to_be_hidden()
        n1.heal()
        shows(page, "1 connected")


def test_a_conflict_shows_differences_far_into_a_line(page, node):
    def line(first, second):
        return f"{first} {'x' * 5000} {second} {'y' * 5000}"

    node.put("/kv/a", "old")
    page.goto(f"{node.url}/ui/#/keys/a?edit")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("old")
    dialog = page.get_by_role("dialog")
    # One difference, two that are far apart, and one in a line that has moved.
    for theirs in [line("A", "THEIRS"), line("B", "THEIRS"), "new\n" + line("A", "THEIRS")]:
        node.put("/kv/a", theirs)
        save(page, line("A", "MINE"))
        expect(dialog.locator("del mark")).to_contain_text("THEIRS")
        expect(dialog.locator("ins mark")).to_contain_text("MINE")
        check_accessible(page)
        click(page, "Keep the current value")


def test_a_dialog_closes_when_the_session_ends(page):
    with Cluster("n1", tokens=True) as cluster:
        (node,) = cluster.start()
        node.put("/kv/a", "secret")
        page.goto(f"{node.url}/ui/#/keys/a")
        token = cluster.token("admin")
        sign_in(page, token)
        click(page, "Delete")
        expect(page.get_by_role("dialog")).to_be_visible()
        cluster.kvs("token", "revoke", token, "--url", node.url, "--token", cluster.admin)
        expect(page.get_by_role("dialog")).to_have_count(0)
        expect(page.get_by_label("Token")).to_be_focused()

        sign_in(page, cluster.admin)
        click(page, "Delete")
        expect(page.get_by_role("dialog")).to_be_visible()
        page.get_by_text("Sign out").dispatch_event("click")
        expect(page.get_by_label("Token")).to_be_visible()
        expect(page.get_by_role("dialog")).to_have_count(0)
        assert node.get("/kv/a").body == b"secret"


class Scene:
    """Every view is open on `near`, while the cluster is changed through `far`."""

    def __init__(self, cluster, rng):
        self.cluster, self.rng = cluster, rng
        self.near, self.far = cluster.start()
        self.pages = []
        self.turn = 0
        (cluster.home / "files").mkdir()
        self.far.put("/sites/van", self.new_site(), JSON)
        self.change()
        self.originals = self.values()
        self.began_at = datetime.now(timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")

    def new_site(self):
        return json.dumps({"public_key": self.rng.randbytes(32).hex(), "read": ["config"]})

    def change(self):
        """Changes something behind each view."""
        self.turn += 1
        rng, far = self.rng, self.far
        far.put("/kv/app/a", f"turn {self.turn}")
        far.put(f"/kv/counted/{self.turn}", "x")
        for name in rng.sample("bcdefg", 3):
            if rng.random() < 0.4:
                far.request("DELETE", f"/kv/app/{name}")
            else:
                far.put(f"/kv/app/{name}", f"{name}{self.turn}")
        shop = f"/sites/shop-{rng.randrange(3)}"
        if far.request("DELETE", shop).status == 404:
            far.put(shop, self.new_site(), JSON)
        far.put("/sites/van", json.dumps({"quota_bytes": self.turn << 20}), JSON)
        (self.cluster.home / "files/motd").write_text(str(self.turn))
        self.cluster.kvs("apply", "files", "config", "--label", f"v{self.turn}", "--url", far.url)
        for report in far.get("/superseded").json()["items"]:
            if rng.random() < 0.3:
                far.request("DELETE", f"/superseded/{report['key']}?uuid={report['lost']['uuid']}")

    def values(self):
        items = self.far.get("/scan/app?values=true").json()["items"]
        return {item["key"].removeprefix("app/"): item["text"] for item in items}

    def views(self):
        """For each address, pairs of a selector and the texts that it should find."""
        values = self.values()
        reports = self.far.get("/superseded").json()["items"]
        differing = {name for name, _ in values.items() ^ self.originals.items()}
        return {
            "keys/app/": [
                ("[aria-level='2']", values),
                (".folder tbody th", values),
                (".preview", values.values()),
            ],
            "keys/app/a?filter=app": [
                (".matches li", [f"app/{name}" for name in values]),
                ("pre[aria-label=Value]", [values["a"]]),
            ],
            f"keys/app/?at={self.began_at}": [(".past tbody th", differing)],
            "lost": [
                ("section h2", [report["key"] for report in reports]),
                (".side + .side pre", [values["a"]] * len(reports)),
            ],
            "sites": [
                ("tbody th", [site["name"] for site in self.far.get("/sites").json()["sites"]])
            ],
            "sites/van": [("dt:text-is('Stored') + dd", [f"0\xa0B of {self.turn}\xa0MiB"])],
            "rollout/config": [(".shares + p b", [f"v{self.turn}"])],
            "cluster": [
                ("dt:text-is('Keys') + dd", [str(self.far.get("/cluster").json()["keys"])])
            ],
        }

    def check(self, may_be_stale):
        for page, address in zip(self.pages, self.views(), strict=True):

            def is_truthful(page=page, address=address):
                if "may be out of date" in page.locator("#banner").inner_text():
                    return may_be_stale
                return all(
                    sorted(page.locator(selector).all_text_contents()) == sorted(texts)
                    for selector, texts in self.views()[address]
                )

            eventually(f"{address} is truthful in turn {self.turn}", is_truthful)

    @contextmanager
    def calm(self):
        yield

    @contextmanager
    def cut(self):
        self.near.cut()
        self.near.put("/kv/app/a", "loses")
        yield
        self.near.heal()
        eventually("the write has lost", lambda: self.near.get("/kv/app/a").body != b"loses")

    @contextmanager
    def restart(self):
        self.near.kill()
        yield
        self.near.start()

    @contextmanager
    def freeze(self):
        self.near.freeze()
        yield
        self.near.thaw()

    @contextmanager
    def broken_reads(self):
        """The node seems healthy, but a proxy fails the requests for data, or sits on them."""
        held = []
        handle = self.rng.choice(
            [lambda route: route.fulfill(status=502), lambda route: held.append(route)]
        )
        pattern = re.compile(r"/(kv|ls|scan|diff|superseded|sites|rollout)\b")
        for page in self.pages:
            page.route(pattern, handle)
        yield
        for page in self.pages:
            page.unroute(pattern, handle)


@pytest.mark.parametrize(
    ("faults", "seed"),
    [
        pytest.param(["cut", "restart", "broken_reads"], 1, id="short"),
        pytest.param(
            8 * ["calm", "cut", "restart", "freeze", "broken_reads"],
            int(os.environ.get("KVS_PAGE_SEED", random.randrange(1 << 32))),
            id="long",
            marks=pytest.mark.long,
        ),
    ],
)
def test_every_view_catches_up_or_says_that_it_is_stale(browser, faults, seed):
    print(f"KVS_PAGE_SEED={seed}")
    rng = random.Random(seed)
    # With a shorter history, the list of changed keys would also have those whose past is unknown.
    settings = {**DETECTING_FAILURES, "revision_history_depth": 100}
    with Cluster("near", "far", settings=settings) as cluster, ExitStack() as tabs:
        scene = Scene(cluster, rng)
        for address in scene.views():
            scene.pages.append(tabs.enter_context(tab(browser)))
            scene.pages[-1].goto(f"{scene.near.url}/ui/#/{address}")
        scene.check(may_be_stale=False)
        for fault in rng.sample(faults, len(faults)):
            print(fault)
            with getattr(scene, fault)():
                scene.change()
                scene.check(may_be_stale=True)
            scene.check(may_be_stale=False)
