"""The editor, and what the page says and offers when a write meets another one."""

import json

from browser import check_accessible, click, save, shows, sign_in, value
from playwright.sync_api import expect
from rig import Cluster, eventually

JSON = "application/json"


def create(page, node, key, text):
    page.goto(f"{node.url}/ui/#/keys/?new")
    page.get_by_label("Key", exact=True).fill(key)
    page.get_by_role("textbox", name="Value").fill(text)
    click(page, "Create")


def test_the_editor_fills_the_window_and_numbers_its_lines(page, node):
    node.put("/kv/long", "\n".join(["wide " * 100] + ["line"] * 999))
    page.goto(f"{node.url}/ui/#/keys/long?edit")
    area = page.get_by_role("textbox", name="Value")
    for width, height in [(360, 700), (1280, 1200), (1280, 800)]:
        page.set_viewport_size({"width": width, "height": height})
        box = area.bounding_box()
        assert box["width"] > width - 200 and box["height"] > height - 400
        assert page.evaluate("document.documentElement.scrollHeight <= innerHeight")
    check_accessible(page)
    numbers = page.locator(".numbered pre")
    assert numbers.inner_text().startswith("1\n2\n3\n")
    area.press("Control+End")
    area.press("Enter")
    expect(numbers).to_contain_text("999 1000 1001")
    bottom = lambda it: it.evaluate("(it) => it.getBoundingClientRect().bottom")
    eventually("the last number is at the last line", lambda: abs(bottom(numbers) - bottom(area)) < 15)


def test_a_key_named_json_is_stored_as_json(page, node):
    stored_type = lambda key: node.get(f"/kv/{key}").headers["content-type"]
    create(page, node, "a.json", "{")
    shows(page, "not valid JSON")
    page.get_by_label("Content type").fill("text/x-template")
    create(page, node, "chosen.json", "{")
    expect(value(page)).to_have_text("{")
    assert stored_type("chosen.json") == "text/x-template"

    create(page, node, "a.json", "1")
    expect(value(page)).to_have_text("1")
    assert stored_type("a.json") == JSON

    node.put("/kv/old.json", "1")
    page.goto(f"{node.url}/ui/#/keys/old.json?edit")
    save(page, "2")
    expect(value(page)).to_have_text("2")
    assert stored_type("old.json") == JSON

    click(page, "New key", "link")
    file = {"name": "FILE.JSON", "mimeType": "application/octet-stream", "buffer": b"3"}
    page.get_by_label("Or upload a file").set_input_files(file)
    click(page, "Create")
    expect(value(page)).to_have_text("3")
    assert stored_type("FILE.JSON") == JSON


def test_a_node_that_is_cut_off_says_what_only_it_knows(page):
    with Cluster("n1", "n2") as cluster:
        n1, _ = cluster.start()
        n1.put("/kv/strong/leader", "anna")
        eventually("n1 has a copy", lambda: n1.get("/kv/strong/leader?consistency=local").status == 200)
        n1.put("/kv/a", "first")
        page.goto(f"{n1.url}/ui/#/keys/a?edit")
        n1.cut()
        save(page, "before the node has noticed")
        shows(page, "been sent yet")
        click(page, "Edit", "link")
        save(page, "after")
        shows(page, "Saved. This node is cut off, so the change has not been sent yet")
        click(page, "Delete")
        click(page.get_by_role("dialog"), "Delete")
        shows(page, "Deleted. This node is cut off")

        # The voters' read gets no response at all, so the copy cannot have waited for one.
        page.route("**/kv/strong/leader", lambda route: None)
        page.goto(f"{n1.url}/ui/#/keys/strong/leader")
        expect(value(page)).to_have_text("anna")
        shows(page, "This is the copy on this node")
        check_accessible(page)
        page.goto(f"{n1.url}/ui/#/keys/strong/absent")
        shows(page, "This key has no value")
        shows(page, "This is the copy on this node")
        n1.heal()
        expect(page.get_by_text("This is the copy on this node")).to_be_hidden()
