"""A save does what the user meant, once."""

import json

from browser import announces, check_accessible, click, save, shows, value
from playwright.sync_api import expect

JSON = "application/json"


def lose_the_answer(page, method, then=lambda: None):
    """Lets the next such request reach the node, but not its answer the page."""
    lost = []

    def handle(route):
        if route.request.method != method or lost:
            return route.fallback()
        lost.append(route.fetch().status)
        then()
        route.abort()

    page.route(lambda url: "/kv/" in url or "/sites/" in url, handle)


def paste(page, text):
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.evaluate("(text) => navigator.clipboard.writeText(text)", text)
    page.keyboard.press("Control+V")


def test_a_save_whose_answer_is_lost_is_unknown_and_safe_to_repeat(page, node):
    page.goto(f"{node.url}/ui/#/keys/job?edit")
    page.get_by_role("textbox", name="Value").fill("run once")
    lose_the_answer(page, "PUT", then=node.kill)
    click(page, "Create")
    expect(page.get_by_role("alert")).to_contain_text("The outcome is unknown")
    node.start()
    shows(page, "Your save has arrived after all")
    # The key is absent again, so only the uuid can keep the retry from writing.
    assert node.request("DELETE", "/kv/job").status == 200
    click(page, "Create")
    announces(page, "Created.")
    shows(page, "This key has no value")
    assert len(node.get("/history/job").json()["revisions"]) == 2


def test_a_site_whose_answer_is_lost_still_gets_its_join_string(page, hub):
    page.goto(f"{hub.url}/ui/#/sites?new")
    page.get_by_label("Name").fill("unanswered")
    page.get_by_label("Read only").fill("config")
    lose_the_answer(page, "PUT")
    click(page, "Add")
    expect(page.get_by_role("alert")).to_contain_text("The outcome is unknown")
    click(page, "Add")
    site = hub.cluster.start_site("unanswered", page.locator(".join").inner_text())
    click(page, "Done")
    shows(page, "Up to date")
    site.kill()


def test_a_sites_settings_conflict_like_a_key(page, hub):
    hub.cluster.kvs("site", "add", "edited", "--read", "config", "--url", hub.url)

    def settings():
        return hub.get("/sites/edited").json()

    page.goto(f"{hub.url}/ui/#/sites/edited")
    expect(page.get_by_label("Read only")).to_have_value("config")
    old = settings()["version"]
    hub.put("/sites/edited", '{"read": ["config", "prices"]}', JSON)
    shows(page, "this form is out of date")
    page.get_by_label("Quota in MiB").fill("1")
    click(page, "Save")
    expect(page.get_by_role("dialog", name="This site has changed")).to_contain_text("prices")
    check_accessible(page)
    assert settings()["quota_bytes"] == 256 << 20
    click(page, "Keep both changes")
    expect(page.get_by_label("Read only")).to_have_value("config\nprices")
    assert (settings()["read"], settings()["quota_bytes"]) == (["config", "prices"], 1 << 20)

    click(page, "Remove")
    expect(page.get_by_role("dialog")).to_be_visible()
    hub.put("/sites/edited", '{"quota_bytes": 5}', JSON)
    click(page.get_by_role("dialog"), "Remove")
    announces(page, "so it was not removed")
    for header, status in [("if-match", 412), ("if-none-match", 400)]:
        assert hub.request("PUT", "/sites/edited", "{}", {header: f'"{old}"'}).status == status
    assert settings()["quota_bytes"] == 5


def test_an_edit_keeps_the_content_type(page, node):
    for content_type in ["text/plain", "application/octet-stream"]:
        node.put("/kv/a.json", "1", content_type)
        page.goto(f"{node.url}/ui/#/keys/a.json?edit")
        save(page, "{{ template }}")
        click(page.locator(".trail"), "Keys", "link")
        click(page, "{{ template }}")
        page.keyboard.type("2\n")
        node.reads("a.json", "2")
        expect(page.get_by_label("Value of a.json")).to_be_hidden()
        assert node.get("/kv/a.json").headers["content-type"] == content_type


def test_pasted_line_ends_stay_or_the_page_says_that_they_change(page, node):
    node.put("/kv/a", "unix\n")
    page.goto(f"{node.url}/ui/#/keys/a?edit")
    page.get_by_role("textbox", name="Value").press("Control+End")
    paste(page, "one\r\ntwo\r\n")
    shows(page, "The pasted text has CRLF line ends. They will be saved as LF")
    click(page, "Save")
    node.reads("a", "unix\none\ntwo\n")

    # A text area puts LF on the clipboard.
    node.put("/kv/b", "one\r\ntwo\r\n")
    page.goto(f"{node.url}/ui/#/keys/b?edit")
    area = page.get_by_role("textbox", name="Value")
    expect(area).to_have_value("one\ntwo\n")
    for key in ["Control+A", "Control+X", "Control+V", "3"]:
        area.press(key)
    shows(page, "They will be saved as CRLF")
    click(page, "Save")
    node.reads("b", "one\r\ntwo\r\n3")

    page.goto(f"{node.url}/ui/#/keys/new?edit")
    expect(area).to_be_empty()
    area.focus()
    paste(page, "one\r\ntwo\r\n")
    # They are a part of the draft too.
    click(page, "Cluster", "link")
    page.go_back()
    click(page, "Create")
    node.reads("new", "one\r\ntwo\r\n")


def test_an_upload_and_indenting_change_nothing_else(page, node):
    node.put("/kv/a", '{"a":1}\n', "application/vnd.acme+json")
    page.goto(f"{node.url}/ui/#/keys/a?edit")
    click(page, "Indent JSON")
    click(page, "Save")
    node.reads("a", '{\n  "a": 1\n}\n')
    click(page, "Edit", "link")
    file = {"name": "a.txt", "mimeType": "text/plain", "buffer": b"2"}
    page.get_by_label("Or upload a file").set_input_files(file)
    click(page, "Save")
    node.reads("a", "2")
    assert node.get("/kv/a").headers["content-type"] == "application/vnd.acme+json"


def test_a_slow_save_leaves_a_newer_draft_alone(page, node):
    node.put("/kv/a", "stored")
    held = []
    page.route(
        "**/kv/a", lambda it: held.append(it) if it.request.method == "PUT" else it.fallback()
    )
    page.goto(f"{node.url}/ui/#/keys")
    click(page, "stored")
    page.keyboard.type("first")
    area = page.get_by_role("textbox", name="Value", exact=True)
    # The first save is from the table, and the second from the editor.
    for newer in ["second", "third"]:
        with page.expect_request(lambda it: it.method == "PUT"):
            click(page, "Save")
        click(page, "Cluster", "link")
        click(page.locator("#drafts"), "a", "link")
        area.fill(newer)
        click(page, "Cluster", "link")
        held.pop().continue_()
        announces(page, "Saved.")
        click(page.locator("#drafts"), "a", "link")
        expect(area).to_have_value(newer)
        click(page, "Discard the draft")
        area.fill(f"{newer} again")


def test_saving_a_site_keeps_its_prefixes_and_recognises_itself(page, hub):
    hub.cluster.kvs("site", "add", "spaced", "--write", "shops/7 ", "--url", hub.url)
    page.goto(f"{hub.url}/ui/#/sites/spaced")
    page.get_by_label("Read and write").fill("shops/7 \n more \n")
    lose_the_answer(page, "PUT")
    click(page, "Save")
    shows(page, "The outcome is unknown")
    assert sorted(hub.get("/sites/spaced").json()["write"]) == ["more", "shops/7 "]
    shows(page, "Your save has arrived")


def test_an_abandoned_draft_is_marked_as_one(page, node):
    node.put("/kv/a", "stored")
    page.goto(f"{node.url}/ui/#/keys/a?edit")
    area = page.get_by_role("textbox", name="Value")
    area.fill("abandoned")
    page.goto(f"{node.url}/ui/#/keys/a")
    expect(value(page)).to_have_text("stored")
    shows(page, "Unsaved draft: a")
    click(page, "Edit", "link")
    shows(page, "This is a draft")
    expect(area).to_have_value("abandoned")
    check_accessible(page)
    click(page, "Discard the draft")
    expect(area).to_have_value("stored")
    click(page, "Cluster", "link")
    shows(page, "This node is ready")
    expect(page.get_by_text("Unsaved draft")).to_be_hidden()


def test_an_edit_in_the_table_is_kept_as_a_draft(page, node):
    node.put("/kv/limit", "10\n")
    page.goto(f"{node.url}/ui/#/keys")
    click(page, "10")
    paste(page, "two\nlines")
    shows(page, "nothing was pasted")
    page.keyboard.type("20")
    click(page, "Cluster", "link")
    node.put("/kv/limit", "15\n")
    click(page.locator("#drafts"), "limit", "link")
    shows(page, "This is a draft")
    click(page, "Save")
    click(page, "Replace it with mine")
    node.reads("limit", "20\n")


def test_any_two_revisions_are_compared_and_a_restore_is_previewed(page, node):
    for fields in [{"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 2, "b": 2}]:
        node.put("/kv/k", json.dumps(fields), JSON)
    page.goto(f"{node.url}/ui/#/keys/k")
    newest, oldest = page.locator("details").first, page.locator("details").nth(2)
    expect(newest.locator("ins")).to_have_text(['"b": 2'])
    newest.get_by_label("Compared with").select_option(index=1)
    expect(newest.locator("ins")).to_have_text(['"a": 2,', '"b": 2'])
    oldest.locator("summary").press("Enter")
    oldest.get_by_role("button", name="Restore this value").press("Enter")
    expect(page.get_by_role("dialog").locator("del")).to_have_text(['"a": 2,', '"b": 2'])
    expect(page.get_by_role("dialog").locator("ins")).to_have_text(['"a": 1,', '"b": 1'])
    check_accessible(page)
    assert node.get("/kv/k").json() == {"a": 2, "b": 2}
    expect(page.get_by_role("button", name="Cancel")).to_be_focused()
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    node.reads("k", '{"a": 1, "b": 1}')
