"""The editor, and what the page says and offers when a write meets another one."""

import json
import re

from browser import announces, check_accessible, click, save, shows, sign_in, value
from playwright.sync_api import expect
from rig import DETECTING_FAILURES, Cluster, Uplink, eventually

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
    expect(area).to_be_visible()
    fits = "document.documentElement.scrollHeight <= innerHeight"
    for width, height in [(360, 700), (1280, 1200), (1280, 800)]:
        page.set_viewport_size({"width": width, "height": height})
        # On a busy machine, a banner about a slow answer can come and go.
        eventually("the editor fits the window", lambda: page.evaluate(fits))
        fills = lambda box: box["width"] > width - 200 and box["height"] > height - 400
        eventually("the editor fills the window", lambda: fills(area.bounding_box()))
    check_accessible(page)
    numbers = page.locator(".numbered pre")
    assert numbers.inner_text().startswith("1\n2\n3\n")
    area.press("Control+End")
    area.press("Enter")
    expect(numbers).to_contain_text("999 1000 1001")
    bottom = lambda it: it.evaluate("(it) => it.getBoundingClientRect().bottom")
    eventually("the last number is at the last line", lambda: abs(bottom(numbers) - bottom(area)) < 15)


def test_a_new_key_named_json_is_stored_as_json(page, node):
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

    click(page, "New key", "link")
    file = {"name": "FILE.JSON", "mimeType": "application/octet-stream", "buffer": b"3"}
    page.get_by_label("Or upload a file").set_input_files(file)
    click(page, "Create")
    expect(value(page)).to_have_text("3")
    assert stored_type("FILE.JSON") == JSON


def test_a_node_that_is_cut_off_says_what_only_it_knows(page):
    with Cluster("n1", "n2", settings=DETECTING_FAILURES) as cluster:
        n1, _ = cluster.start()
        n1.put("/kv/strong/leader", "anna")
        eventually("n1 has a copy", lambda: n1.get("/kv/strong/leader?consistency=local").status == 200)
        n1.put("/kv/a", "first")
        page.goto(f"{n1.url}/ui/#/keys/a?edit")
        n1.cut()
        save(page, "before the node has noticed")
        announces(page, "been sent yet")
        click(page, "Edit", "link")
        save(page, "after")
        announces(page, "Saved. This node is cut off, so the change has not been sent yet")
        click(page, "Delete")
        click(page.get_by_role("dialog"), "Delete")
        announces(page, "Deleted. This node is cut off")

        # The voters' read gets no response at all, so the copy cannot have waited for one.
        page.route("**/kv/strong/leader", lambda route: None)
        page.goto(f"{n1.url}/ui/#/keys/strong/leader")
        expect(value(page)).to_have_text("anna")
        shows(page, "This is the copy on this node")
        check_accessible(page)
        page.goto(f"{n1.url}/ui/#/keys/strong/absent")
        shows(page, "This key has no value")
        shows(page, "This is the copy on this node")
        page.goto(f"{n1.url}/ui/#/keys/strong/")
        expect(page.get_by_role("table")).to_contain_text("anna")
        shows(page, "This list shows the copies on this node")
        page.goto(f"{n1.url}/ui/#/keys/strong/absent")
        shows(page, "This is the copy on this node")
        n1.heal()
        expect(page.get_by_text("This is the copy on this node")).to_be_hidden()


def test_creating_a_key_that_exists_says_so(page):
    with Cluster("n1", tokens=True) as cluster:
        (node,) = cluster.start()
        for key in ["app/a", "inbox/a"]:
            node.put(f"/kv/{key}", "theirs")
        page.goto(node.url)
        sign_in(page, cluster.token("read:app", "write:"))
        shows(page, "This node is ready")
        create(page, node, "inbox/a", "mine")
        expect(page.get_by_role("alert")).to_contain_text("This key already exists")
        create(page, node, "app/a", "mine")
        expect(page.get_by_role("dialog", name="This key already exists")).to_contain_text("theirs")
        assert node.get("/kv/app/a").body == b"theirs"
        click(page, "Replace it with mine")
        node.reads("app/a", "mine")


def test_saving_offers_both_changes_of_different_fields(page, node):
    text = '{\n  "id": 12345678901234567891,\n  "a": %d,\n  "b": %d\n}\n'
    node.put("/kv/k", text % (0, 0), JSON)
    page.goto(f"{node.url}/ui/#/keys/k?edit")
    page.get_by_role("textbox", name="Value").fill(text % (1, 0))
    node.put("/kv/k", text % (2, 0), JSON)
    click(page, "Save")
    choices = page.get_by_role("dialog").get_by_role("button")
    expect(choices).to_have_text(["Keep the current value", "Replace it with mine"])
    expect(page.locator(".clash")).to_contain_text("Both changed /a, so")
    click(page, "Keep the current value")

    node.put("/kv/k", text % (0, 2), JSON)
    click(page, "Save")
    expect(page.locator(".together ins")).to_have_text(['"a": 1,', '"b": 2'])
    check_accessible(page)
    node.put("/kv/k?ttl=1h", text % (0, 3), JSON)
    click(page, "Keep both changes")
    expect(page.locator(".together ins")).to_have_text(['"a": 1,', '"b": 3'])
    click(page, "Keep both changes")
    node.reads("k", text % (1, 3))
    assert node.get("/kv/k").headers["kvs-expires-at"]


def test_lost_writes_are_merged_or_dismissed_together(page):
    with Cluster("n1", "n2", tokens=True) as cluster:
        n1, n2 = cluster.start()
        text = '{"id": 12345678901234567891, "a": %d, "b": %d, "c": %d}'
        n1.put("/kv/app/shared", text % (0, 0, 0), JSON)
        n2.reads("app/shared", text % (0, 0, 0))
        n2.cut()
        # Both of these changes must survive, although the second one's parent is the first.
        n2.put("/kv/app/shared", text % (1, 0, 0), JSON)
        n2.put("/kv/app/shared", text % (1, 1, 0), JSON)
        n1.put("/kv/app/shared", text % (0, 0, 1), JSON)

        def lose(*keys, total):
            n2.cut()
            for node in [n2, n1]:
                for key in keys:
                    node.put(f"/kv/{key}", json.dumps({"by": node.name}), JSON)
            n2.heal()
            eventually("the writes have lost", lambda: len(reported()) == total)

        # The writes of n2 lose, and the page of n1 settles them.
        reported = lambda: {it["key"] for it in n1.get("/superseded").json()["items"]}
        lose("app/unrelated", "docs/a", total=3)
        page.goto(f"{n1.url}/ui/#/lost")
        sign_in(page, cluster.token("read:", "write:app"))
        report = lambda key: page.locator("section", has_text=key)
        expect(report("app/unrelated")).to_contain_text("Both changed /by, so")
        expect(report("app/unrelated")).to_contain_text("Each side created the key")
        expect(report("docs/a")).to_contain_text("Your token")
        expect(report("app/shared")).to_contain_text(re.compile("by n2.*Lost.*on n2.*Won.*on n1"))
        page.get_by_text("Both started from").click()
        expect(value(page)).to_contain_text('"b": 0, "c": 0')
        expect(page.locator(".together")).to_have_count(1)
        check_accessible(page)
        click(page, "Keep both changes")
        expect(page.locator(".together")).to_have_count(0)
        n1.reads("app/shared", text % (1, 1, 1))

        lose(*[f"app/{number}" for number in range(30)], total=32)
        click(page, "Dismiss all")
        shows(page, "Dismiss 31 lost writes?")
        lose("app/late", total=33)
        click(page, "Dismiss")
        expect(page.locator("section h2")).to_have_text(["docs/a", "app/late"])
        eventually("the rest is dismissed", lambda: reported() == {"docs/a", "app/late"})
        n2.reads("app/0", '{"by": "n1"}')


def test_a_site_is_edited_offline_and_its_lost_write_is_merged_at_the_hub(page):
    with Cluster("n1", "n2") as cluster:
        hub, _ = cluster.start()
        for key in ["van/plan", "van/old/a", "strong/leader"]:
            hub.put(f"/kv/{key}", '{"a":0,"b":0}', JSON)
        uplink = Uplink(hub)
        terms = ["--write", "van", "--read", "strong", "--hub", uplink.address]
        van = cluster.start_site("van", cluster.kvs("site", "add", "van", *terms, "--url", hub.url))
        van.reads("strong/leader?consistency=local", '{"a":0,"b":0}')
        uplink.is_cut = True
        page.goto(f"{van.url}/ui/#/keys/strong/leader")
        shows(page, "This is the copy on this node")
        page.goto(f"{van.url}/ui/#/keys/van/old/")
        click(page, "Delete folder")
        click(page, "Delete 1 key")
        click(page, "plan", "link")
        click(page, "Edit", "link")
        save(page, '{"a":1,"b":0}')
        shows(page, "Not sent yet")
        hub.put("/kv/van/plan", '{"a":0,"b":1}', JSON)
        uplink.is_cut = False
        page.goto(f"{hub.url}/ui/#/lost")
        click(page, "Keep both changes")
        van.reads("van/plan", '{"a":1,"b":1}')
        eventually("the folder is deleted", lambda: hub.get("/kv/van/old/a").status == 404)
