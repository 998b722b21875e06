"""The page helps the user on: it keeps their place, and says why and what next."""

import json
import re

from browser import check_accessible, click, row, shows, sign_in, tab, value
from playwright.sync_api import expect
from rig import PATIENCE, Cluster, Uplink, eventually
from test_commands import paste, run, suggestion


def test_back_and_reload_return_to_the_same_place(page, node):
    puts = [{"put": {"key": f"app/{n:03}", "data": n}} for n in range(250)]
    assert node.request("POST", "/txn", json.dumps({"success": puts})).status == 200
    page.goto(f"{node.url}/ui/#/keys/app/")
    rows, search = page.get_by_role("rowheader"), page.get_by_label("Filter keys")
    click(page, "Show more", "treeitem")
    click(page, "Show more")
    expect(rows).to_have_count(100)
    link = page.get_by_role("table").get_by_role("link", name="090")
    link.scroll_into_view_if_needed()
    is_saved = "history.state.scrolledTo === Math.floor(scrollY)"
    eventually("the scrolling has ended", lambda: page.evaluate(is_saved))
    link.click()
    expect(value(page)).to_have_text("90")
    search.fill("24")
    click(page, "app/124", "link")
    expect(value(page)).to_have_text("124")
    click(page, "Hex", "link")
    # The page adds the filter to the URL as it follows a link, which an earlier reload would miss.
    expect(value(page)).to_contain_text("31 32 34")
    page.reload()
    expect(search).to_have_value("24")
    expect(value(page)).to_contain_text("31 32 34")
    for _ in range(3):
        page.go_back()
    for _ in range(2):
        expect(search).to_have_value("")
        expect(rows).to_have_count(100)
        expect(row(page, "249")).to_be_attached()
        eventually("it has scrolled back", lambda: page.evaluate("scrollY") > 1000)
        page.reload()


def test_a_read_only_view_says_why(page):
    with Cluster("n1", tokens=True) as cluster:
        (node,) = cluster.start()
        node.environment["KVS_ANONYMOUS_SCOPES"] = "read:prices read:shop write:shop"
        node.stop()
        node.start()
        eventually("it is ready", node.is_ready)
        for key in ["prices/a", "shop/a", "secret/a"]:
            node.put(f"/kv/{key}", "x")
        page.goto(f"{node.url}/ui/#/keys")
        expect(page.get_by_role("rowheader")).to_have_text(["prices/", "shop/"])
        expect(page.get_by_role("link", name="Sites")).to_be_hidden()
        click(page, "prices/", "link")
        shows(page, "Read-only. Requests without a token may not write here.")
        click(page, "Sign in")
        sign_in(page, cluster.token("read:", "write:shop"))
        shows(page, "Read-only. Your token may not write here.")
        page.goto(f"{node.url}/ui/#/keys/shop/a")
        expect(page.get_by_role("link", name="Edit")).to_be_visible()
        node.put("/cluster/mode", '{"mode": "read_only"}')
        shows(page, "Read-only. This node is in read-only mode.")
        expect(page.get_by_role("link", name="Edit")).to_be_hidden()
        check_accessible(page)
        node.put("/cluster/mode", '{"mode": "normal"}')
        expect(page.get_by_role("link", name="Edit")).to_be_visible()


def test_a_site_with_a_problem_comes_first_and_says_what_to_do(browser):
    with (
        Cluster("n1", "n2", tokens=True) as cluster,
        tab(browser, viewport={"width": 360, "height": 700}) as page,
    ):
        hub, _ = cluster.start()
        cluster.add_unused_sites(101)
        sites = {}
        for name in ["van", "well"]:
            terms = ["--write", name, "--quota", "4KiB", "--hub", Uplink(hub).address]
            join = cluster.kvs(
                "site", "add", name, *terms, "--url", hub.url, "--token", cluster.admin
            )
            sites[name] = cluster.start_site(name, join)
            eventually("the site is ready", sites[name].is_ready)
        # The first write nearly fills the quota, so the others cannot be sent.
        for number in range(3):
            sites["van"].put(f"/kv/van/{number}", "x" * 3400)
        page.goto(f"{hub.url}/ui/#/sites")
        sign_in(page, cluster.admin)
        van = page.get_by_role("row", name="van")
        expect(van.locator("[data-title=Unsent]")).to_have_text("2 writes")
        expect(page.locator("tbody th a").nth(0)).to_have_text("van")
        expect(page.locator("tbody th a").nth(1)).to_have_text("well")
        well = page.get_by_role("row", name="well")
        expect(well.locator("[data-title='Complete until'] time")).to_be_visible()
        for width in [770, 360]:
            page.set_viewport_size({"width": width, "height": 700})
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

        click(page, "van", "link")
        click(page, "Remove")
        expect(page.get_by_role("dialog")).to_contain_text("It last reported 2 unsent writes")
        check_accessible(page)
        click(page, "Cancel")

        shows(page, "History does not count")
        advice = page.locator(".notice", has_text="over 80%").inner_text()
        assert not re.search("NAME|SIZE", page.locator("#view").inner_text())
        run(cluster, suggestion(page, "export") + "\n" + advice.split("`")[1])
        hub.reads("van/2", "x" * 3400)
        expect(page.locator("dt:text-is('Unsent') + dd")).to_have_text("None")

        sites["van"].stop()
        shows(page, "None at last contact")
        click(page, "Remove")
        expect(page.get_by_role("dialog")).to_contain_text("It may have unsent writes")


def test_a_closed_port_says_how_to_get_in(page):
    with Cluster("n1") as cluster:
        (node,) = cluster.nodes
        for way, welcome in [("ANONYMOUS", "This node is ready"), ("KEYS_DIR", "requires a token")]:
            node.environment = {"KVS_ANONYMOUS_SCOPES": ""}
            node.start()
            page.goto(node.url)
            shows(page, "This node’s port is closed")
            expect(page.get_by_label("Token")).to_have_count(0)
            check_accessible(page)
            shell = paste(cluster, suggestion(page, way) + " && env >environment")
            assert shell.wait(PATIENCE) == 0
            exported = re.findall(
                r"(?m)^(KVS_\w+)=(.*)", (cluster.home / "environment").read_text()
            )
            node.stop()
            node.environment.update(exported)
            node.start()
            shows(page, welcome)
            if way == "KEYS_DIR":
                sign_in(page, run(cluster, suggestion(page, "token new")).strip())
                shows(page, "This node is ready")
            node.stop()
