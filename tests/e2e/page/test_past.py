"""Deleted and changed keys, and the ways to bring them back."""

from datetime import datetime, timezone

from browser import announces, check_accessible, click, shows, tab
from playwright.sync_api import expect
from rig import Cluster, eventually
from test_commands import run, suggestion

JSON = "application/json"


def moment():
    return datetime.now(timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def stored(node):
    items = node.get("/scan/app?values=true").json()["items"]
    return {item["key"].removeprefix("app/"): item.get("text") for item in items}


def test_deleted_keys_are_listed_and_a_key_or_a_folder_is_restored(browser):
    phone = {"viewport": {"width": 360, "height": 700}, "timezone_id": "Asia/Kolkata"}
    with Cluster("n1") as cluster, tab(browser, **phone) as page:
        (node,) = cluster.start()
        for name in ["busy", "changed", "deleted", "raced", "same", "sub/deleted"]:
            node.put(f"/kv/app/{name}", "old")
        exact = '{"id": 12345678901234567891}\n'
        node.put("/kv/app/single?ttl=1h", exact, JSON)
        at = moment()
        for name in ["changed", "created", *20 * ["busy"]]:
            node.put(f"/kv/app/{name}", "new")
        for name in ["deleted", "raced", "single", "sub/deleted"]:
            node.request("DELETE", f"/kv/app/{name}")

        page.goto(f"{node.url}/ui/#/keys/app/")
        click(page, "Deleted keys", "link")
        expect(page.get_by_role("row", name="same")).to_contain_text("Created")
        page.get_by_label("Since, in your time zone").fill("2099-01-01T05:30")
        click(page, "Show")
        expect(page).to_have_url(f"{node.url}/ui/#/keys/app/?at=2099-01-01T00%3A00%3A00.000Z")
        expect(page.locator(".past .notice.bad")).to_contain_text("future")

        page.goto(f"{node.url}/ui/#/keys/app/?at={at}")
        kinds = page.locator("[data-title=Since]")
        expect(kinds).to_have_text(["Unknown", "Changed", "Created", *4 * ["Deleted"]])
        check_accessible(page)
        click(page, "Restore app/single")
        expect(page.get_by_role("dialog")).to_contain_text("12345678901234567891")
        click(page, "Restore it")
        node.reads("app/single", exact)
        headers = node.get("/kv/app/single").headers
        assert headers["content-type"] == JSON and headers["kvs-expires-at"]

        click(page, "Only deleted", "link")
        expect(page.get_by_role("rowheader")).to_have_text(["deleted", "raced", "sub/deleted"])
        click(page, "All changes", "link")
        click(page, "Restore the folder")
        expect(page.get_by_role("dialog").get_by_role("heading", level=3)).to_have_text(
            [
                "To delete, because they did not exist then: 1 key",
                "To change back: 1 key",
                "To bring back: 3 keys",
                "Left alone, because this node does not know their past: 1 key",
            ]
        )
        check_accessible(page)
        node.put("/kv/app/raced", "meanwhile")
        click(page, "Restore 5 keys")
        announces(page, "Restored 4 of 5 keys. The rest had changed")
        restored = dict.fromkeys(["changed", "deleted", "same", "sub/deleted"], "old")
        assert stored(node) == {**restored, "busy": "new", "raced": "meanwhile", "single": None}
        expect(page.get_by_role("rowheader")).to_have_text(["busy", "raced"])


def test_a_managed_folder_is_rolled_back_by_the_command_that_the_page_names(page, node):
    cluster = node.cluster
    (cluster.home / "web").mkdir()

    def apply(text):
        (cluster.home / "web/motd").write_text(text)
        cluster.kvs("apply", "web", "app/it's web", "--url", node.url)

    apply("good")
    node.put("/kv/app/plain", "good")
    at = moment()
    apply("bad")
    node.put("/kv/app/plain", "bad")

    page.goto(f"{node.url}/ui/#/keys/app/?at={at}")
    click(page, "Restore the folder")
    expect(page.get_by_role("dialog")).to_contain_text("Left to kvs apply")
    click(page, "Restore 1 key")
    node.reads("app/plain", "good")

    page.goto(f"{node.url}/ui/#/keys/app/it's%20web/motd")
    click(page, "Undo this change")
    click(page, "Roll the folder back")
    shows(page, "To roll its sites back")
    page.goto(f"{node.url}/ui/#/keys/app/it's%20web/?at={at}")
    expect(page.get_by_role("row", name="motd")).to_contain_text("Changed")
    expect(page.get_by_role("button", name="Restore")).to_have_count(0)
    check_accessible(page)
    assert node.get("/kv/app/it's%20web/motd").body == b"bad"
    # Without a terminal, the command cannot ask.
    run(cluster, suggestion(page, "kvs revert") + " --yes")
    node.reads("app/it's%20web/motd", "good")
    eventually("the page follows", lambda: not page.get_by_role("row", name="motd").count())
