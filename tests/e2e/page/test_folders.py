"""A folder's table: reading it, changing values in it, and deleting the folder."""

import json
from urllib.parse import quote

from browser import check_accessible, click, shows, sign_in
from playwright.sync_api import expect
from rig import Cluster, eventually


def line(page, name):
    return page.get_by_role("row").filter(has=page.get_by_role("link", name=name, exact=True))


def change(page, name, text):
    line(page, name).get_by_title("Change this value").click()
    page.get_by_label(f"Value of {name}").fill(text)


def keys(node):
    return [item["key"] for item in node.get("/scan").json()["items"]]


def test_a_folder_shows_its_values_and_follows_changes(page, node):
    hostile = "<img src=x onerror=alert(1)>?#" + "w" * 200
    values = {hostile: "a\u202eb", "binary": b"\0\1", "huge": "€" * 1_000_000, "lines": "a\nb"}
    for name, content in {**values, "sub/a": "deep", "void": ""}.items():
        node.put(f"/kv/app/{quote(name)}", content)
    page.goto(f"{node.url}/ui/#/keys")
    click(page, "app/", "link")
    for name, shown in zip(values, ["a⟨U+202E⟩b", "text/plain · 2 B", "€" * 66 + "…", "a b"]):
        expect(line(page, name).get_by_role("cell").first).to_have_text(shown)
    expect(page.get_by_title("Change this value")).to_have_text(["Empty"])
    expect(line(page, "void").get_by_role("cell")).to_contain_text(["Empty", "ago", "n1"])
    check_accessible(page)

    page.set_viewport_size({"width": 360, "height": 700})
    check_accessible(page)
    click(page, "sub/", "link")
    shows(page, "deep")
    node.put("/kv/app/sub", "beside the folder")
    node.put("/kv/app/sub/b", "new")
    node.request("DELETE", "/kv/app/sub/a")
    expect(page.get_by_role("rowheader")).to_have_text(["b"])


def test_a_short_value_is_changed_in_the_table(page, node):
    node.put("/kv/limit?ttl=1h", "10\n", "application/json")
    before = node.get("/kv/limit").headers
    page.goto(f"{node.url}/ui/#/keys")
    change(page, "limit", "ten")
    page.keyboard.press("Enter")
    shows(page, "not valid JSON")
    check_accessible(page)
    page.keyboard.press("Escape")
    change(page, "limit", "20")
    page.keyboard.press("Enter")
    node.reads("limit", "20\n")
    for header in ["content-type", "kvs-expires-at"]:
        assert node.get("/kv/limit").headers[header] == before[header]

    # The text, the focus and the version that the edit began with all survive other changes.
    change(page, "limit", "30")
    node.put("/kv/limit?ttl=keep", "theirs")
    node.put("/kv/a", "a new row")
    shows(page, "a new row")
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("theirs")
    click(page, "Replace it with mine")
    node.reads("limit", "30\n")


def test_deleting_a_folder_asks_again_if_it_has_changed(page, node):
    for key in ["app", "app/a", "app/sub/b", "apple/c"]:
        node.put(f"/kv/{key}", "x")
    page.goto(f"{node.url}/ui/#/keys/app/")
    click(page, "Delete folder")
    shows(page, "app/sub/b")
    check_accessible(page)
    node.put("/kv/app/late", "x")
    click(page, "Delete 2 keys")
    shows(page, "The folder has not been deleted yet")
    click(page, "Cancel")
    click(page, "Delete folder")
    shows(page, "This deletes 3 keys")
    node.put("/kv/app/a", "newer")
    node.put("/kv/app/last", "x")
    click(page, "Delete 3 keys")
    click(page, "Delete it anyway")
    undo = page.get_by_role("link", name="Undo").get_attribute("href")
    expect(page.get_by_role("rowheader")).to_have_text(["app", "apple/"])
    expect(page.get_by_text("Delete folder")).to_be_hidden()
    assert keys(node) == ["app", "apple/c"]
    page.goto(f"{node.url}/ui/{undo}")
    click(page, "Restore all deleted keys")
    page.get_by_role("dialog").get_by_role("button", name="Restore").click()
    for key, text in {"app/sub/b": "x", "app/a": "newer", "app/last": "x"}.items():
        node.reads(key, text)


def test_deleting_the_parent_of_a_managed_folder_warns(page, node):
    (node.cluster.home / "web").mkdir()
    (node.cluster.home / "web/motd").write_text("hello")
    node.cluster.kvs("apply", "web", "top/web", "--url", node.url)
    page.goto(f"{node.url}/ui/#/keys/top/")
    click(page, "Delete folder")
    expect(page.get_by_role("dialog", name="managed by kvs apply")).to_contain_text("top/web/")
    click(page, "Change it anyway")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    click(page, "How to undo this", "link")
    shows(page, "To roll its sites back")


def test_a_big_folder_is_shown_in_pages_and_deleted_in_steps(page):
    with Cluster("n1", settings={"limits.range_operations_max": 1000}) as cluster:
        (node,) = cluster.start()
        for batch in range(2):
            puts = [{"put": {"key": f"many/{batch}{n:03}", "data": n}} for n in range(600)]
            assert node.request("POST", "/txn", json.dumps({"success": puts})).status == 200
        page.goto(f"{node.url}/ui/#/keys/many/")
        expect(page.locator(".preview")).to_have_count(50)
        click(page, "Show more")
        expect(page.locator(".preview")).to_have_count(100)
        click(page, "Delete folder")
        click(page, "Delete more than 1,000 keys")
        click(page, "Delete it anyway")
        shows(page, "No keys yet")


def test_a_strong_folder_is_deleted_key_by_key(page, node):
    for key in ["a", "b", "@group/c"]:
        node.put(f"/kv/strong/{key}", "x")
    eventually("the node has its copies", lambda: len(keys(node)) == 3)
    node.put("/v1/session/create", "{}")
    page.goto(f"{node.url}/ui/#/keys/strong/")
    click(page, "Delete folder")
    shows(page, "This deletes 3 keys")
    node.put("/kv/strong/b", "newer")
    click(page, "Delete 3 keys")
    shows(page, "Deleted 2 of 3 keys. The rest had changed")
    assert [node.get(f"/kv/strong/{key}").status for key in ["a", "b", "@group/c"]] == [
        404,
        200,
        404,
    ]


def test_a_folder_offers_what_the_token_allows_at_the_rate_it_allows(page):
    with Cluster("n1", tokens=True, settings={"limits.requests_per_second": 20}) as cluster:
        (node,) = cluster.start()
        names = ["docs/a", "motd", "secret/a", *[f"app/{n}" for n in range(40)]]
        puts = [{"put": {"key": key, "text": "hello"}} for key in names]
        assert node.request("POST", "/txn", json.dumps({"success": puts})).status == 200
        page.goto(f"{node.url}/ui/#/keys")
        sign_in(page, cluster.token("read:app", "cas:app", "read:docs", "read:motd"))
        expect(page.get_by_role("rowheader")).to_have_text(["app/", "docs/", "motd"])
        click(page, "docs/", "link")
        expect(line(page, "a")).to_contain_text("hello")
        expect(page.locator(".pane").get_by_role("button")).to_have_count(0)
        page.get_by_label("Prefix").select_option("app")
        expect(page.locator(".preview")).to_have_count(40)
        click(page, "Delete folder")
        click(page, "Delete 40 keys")
        expect(page.get_by_role("rowheader")).to_have_text(["docs/", "motd"])
