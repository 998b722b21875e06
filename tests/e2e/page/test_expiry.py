"""A write expires when the page said that it would."""

from browser import check_accessible, click, shows
from playwright.sync_api import expect
from rig import Cluster, eventually

JSON = "application/json"


def expiry(node, key):
    return node.get(f"/kv/{key}").headers.get("kvs-expires-at")


def test_a_value_that_expires_during_the_preview_is_asked_about_again(page, node):
    node.put("/kv/lock?ttl=1h", "held")
    node.put("/kv/lock", "free")
    page.goto(f"{node.url}/ui/#/keys/lock")
    click(page, "Undo this change")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("The key will expire in")
    # The page sets its clock by the node's, so the jump must come just as the dialog closes.
    dialog.get_by_role("button", name="Restore it").evaluate(
        """(button) => {
          const { now } = Date;
          const jump = () => (Date.now = () => now() + 2 * 3_600_000);
          button.closest('dialog').addEventListener('close', jump, { capture: true });
          button.click();
        }"""
    )
    expect(dialog).to_contain_text("it will never expire")
    assert node.get("/kv/lock").body == b"free"


def test_a_conflict_keeps_and_states_the_other_sides_change_of_expiry(page, node):
    node.put("/kv/app/a", "first")
    page.goto(f"{node.url}/ui/#/keys/app/")
    for ttl, stated in [("?ttl=1h", "The key will expire in"), ("", "The key will never expire")]:
        page.get_by_title("Change this value").click()
        page.keyboard.type(f"mine{ttl}")
        node.put(f"/kv/app/a{ttl}", "theirs")
        theirs = expiry(node, "app/a")
        click(page, "Save")
        expect(page.get_by_role("dialog")).to_contain_text(stated)
        click(page, "Replace it with mine")
        node.reads("app/a", f"mine{ttl}")
        assert expiry(node, "app/a") == theirs


def test_keeping_both_changes_keeps_the_lost_change_of_expiry(page):
    with Cluster("n1", "n2") as cluster:
        n1, n2 = cluster.start()
        for target in ["added", "removed?ttl=1h"]:
            n1.put(f"/kv/{target}", '{"a":0,"b":0}', JSON)
            n2.reads(target.split("?")[0], '{"a":0,"b":0}')
        n2.cut()
        for target in ["added?ttl=1h", "removed"]:
            n2.put(f"/kv/{target}", '{"a":1,"b":0}', JSON)
        for target in ["added", "removed?ttl=keep"]:
            n1.put(f"/kv/{target}", '{"a":0,"b":1}', JSON)
        n2.heal()
        eventually("the writes have lost", lambda: len(n1.get("/superseded").json()["items"]) == 2)
        page.goto(f"{n1.url}/ui/#/lost")
        shows(page, "Both changes")
        check_accessible(page)
        for key, stated in [("added", "will expire in"), ("removed", "will never expire")]:
            report = page.locator("section", has=page.get_by_role("link", name=key, exact=True))
            expect(report.locator(".together")).to_contain_text(stated)
            click(report, "Keep both changes")
            n1.reads(key, '{"a":1,"b":1}')
        assert expiry(n1, "added") and not expiry(n1, "removed")
