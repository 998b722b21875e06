"""The page's flows in a real browser, against real nodes."""

import base64
import json
from urllib.parse import quote

from browser import announces, check_accessible, click, row, save, shows, sign_in, tab, value
from playwright.sync_api import expect
from rig import DETECTING_FAILURES, Cluster, Uplink, binary, eventually

JSON = "application/json"
PIXEL = base64.b64decode("R0lGODlhAQABAIAAAAAAAP///yH5BAEAAAAALAAAAAABAAEAAAIBRAA7")


def test_a_new_user_changes_a_key_undoes_it_and_resolves_a_lost_write(page):
    with Cluster("n1", "n2", "n3", settings=DETECTING_FAILURES) as cluster:
        n1, n2, n3 = cluster.start()
        n1.put("/kv/shop/stage", "green")
        page.goto(n1.url)
        shows(page, "All 3 nodes are up")
        shows(page, "3 of 3 voters")
        shows(page, "Peak")
        check_accessible(page)

        click(page, "Keys", "link")
        page.get_by_label("Filter keys").fill("STAG")
        click(page, "shop/stage", "link")
        check_accessible(page)
        click(page, "Edit", "link")
        check_accessible(page)
        save(page, "blue")
        expect(value(page)).to_have_text("blue")

        click(page, "Cluster", "link")
        click(page, "n2", "link")
        shows(page, "Node n2")
        click(page, "Keys", "link")
        row(page, "shop").click()
        row(page, "stage").click()
        expect(value(page)).to_have_text("blue")
        expect(page.locator("del")).to_have_text("green")
        click(page, "Undo this change")
        click(page, "Restore it")
        expect(value(page)).to_have_text("green")
        n3.reads("shop/stage", "green")

        n3.cut()
        click(page, "Cluster", "link")
        shows(page, "n3 is not responding")
        expect(page.locator(".link.cut")).to_have_count(1)
        check_accessible(page)
        # JSON.parse would round this number, and a restored value must keep every byte.
        lost = '{"id": 12345678901234567891,\n "data": "a \\"data\\": }"}'
        n3.put("/kv/shop/stage", lost, JSON)
        n3.put("/kv/shop/other", "loses")
        n1.put("/kv/shop/stage", "red")
        n1.put("/kv/shop/other", "wins")
        page.goto(f"{n3.url}/ui/")
        shows(page, "This node is cut off from n1 and n2")
        shows(page, "Strong keys have no majority")
        page.goto(f"{n3.url}/ui/#/keys/strong/a")
        shows(page, "This key has no value")

        n3.heal()
        click(page, "Cluster", "link")
        click(page, "Review the lost writes", "link")
        report = lambda key: page.locator("section", has=page.get_by_role("link", name=key))
        expect(report("shop/stage")).to_contain_text("12345678901234567891")
        check_accessible(page)
        click(report("shop/stage"), "Restore the lost write")
        click(report("shop/other"), "Keep the winner")
        shows(page, "No lost writes")
        n1.reads("shop/stage", lost)
        n1.reads("shop/other", "wins")
        assert n3.get("/superseded").json()["items"] == []


def test_a_site_is_added_cut_off_changed_and_removed(browser, page):
    with Cluster("n1", "n2") as cluster, tab(browser) as van_page:
        n1, n2 = cluster.start()
        uplink = Uplink(n1)
        for key in ["config/price", "secret/plan", "vans/7/route"]:
            n1.put(f"/kv/{key}", "first")
        sent = []
        page.on("request", lambda it: sent.append(f"{it.url} {it.post_data}"))
        page.goto(f"{n2.url}/ui/#/sites")
        shows(page, "No sites yet")
        click(page, "Add a site", "link")
        page.get_by_label("Name").fill("van-7")
        page.get_by_label("Read only").fill("config\n\n")
        page.get_by_label("Read and write").fill("vans/7\nnotes")
        page.get_by_label("Hubs").fill(uplink.address)
        check_accessible(page)
        click(page, "Add")
        join = page.locator(".join").inner_text()
        check_accessible(page)
        click(page, "Done")
        shows(page, "Never connected")
        assert join.split(".")[-1] not in str(sent)

        uplink.is_cut = True
        van = cluster.start_site("van-7", join)
        van_page.goto(van.url)
        shows(van_page, "This site is waiting for its first sync")
        uplink.is_cut = False
        shows(van_page, "This site is connected to n1")
        shows(van_page, "vans/7")
        expect(van_page.get_by_role("link", name="Sites")).to_be_hidden()
        check_accessible(van_page)
        shows(page, "Up to date")
        van_page.goto(f"{van.url}/ui/#/keys/config/price")
        expect(value(van_page)).to_have_text("first")
        expect(van_page.get_by_role("link", name="Edit")).to_be_hidden()
        shows(van_page, "Read-only. This site’s scope does not let it write here.")
        expect(row(van_page, "secret")).to_be_hidden()

        uplink.is_cut = True
        expect(page.get_by_text("Away", exact=True)).to_be_visible()
        click(van_page, "Cluster", "link")
        shows(van_page, "This site is offline")
        for parked in [page, van_page]:
            expect(parked.locator(".bad, .warn")).to_have_count(0)
        for key in ["vans/7/route", "vans/7/sale", "notes/a"]:
            van.put(f"/kv/{key}", "from the van")
        for key in ["vans/7/route", "notes/a"]:
            n1.put(f"/kv/{key}", "from the depot")
        shows(van_page, "3 writes to send")
        van_page.goto(f"{van.url}/ui/#/keys/vans/7/sale")
        expect(van_page.get_by_text("Not sent")).to_have_count(3)
        click(van_page, "Edit", "link")
        save(van_page, "corrected")
        announces(van_page, "the change has not been sent yet")
        click(van_page, "7", "link")
        expect(van_page.get_by_role("table").get_by_text("Not sent")).to_have_count(2)
        check_accessible(van_page)

        # Saving one field must not undo a colleague's change of another.
        n2.put("/sites/van-7", '{"read": ["notes"]}', JSON)
        page.get_by_label("Read and write").fill("vans/7")
        click(page, "Save")
        click(page, "Keep both changes")
        eventually("n1 knows", lambda: n1.get("/sites/van-7").json()["write"] == ["vans/7"])
        assert n1.get("/sites/van-7").json()["read"] == ["notes"]
        uplink.is_cut = False
        expect(van_page.get_by_text("Not sent")).to_have_count(0)

        click(page, "2 writes", "link")
        report = lambda key: page.locator("section", has=page.get_by_role("link", name=key))
        expect(report("notes/a")).to_contain_text("Unverified")
        expect(report("notes/a").get_by_role("button")).to_have_text(["Dismiss"])
        expect(report("vans/7/route")).to_contain_text("on van-7")
        check_accessible(page)
        click(report("notes/a"), "Dismiss")
        click(report("vans/7/route"), "Restore the lost write")
        shows(page, "No lost writes")
        van.reads("vans/7/route", "from the van")

        click(page, "Sites", "link")
        click(page, "van-7", "link")
        click(page, "New join string")
        click(page, "Replace it")
        van.kill()
        van = cluster.start_site("van-7", page.locator(".join").inner_text())
        click(page, "Done")
        van_page.goto(van.url)
        shows(van_page, "This site is connected to n1")
        click(page, "Remove")
        click(page.get_by_role("dialog"), "Remove")
        shows(page, "No sites yet")
        shows(van_page, "removed")


def test_one_of_1000_sites_is_found_on_a_phone(browser):
    with Cluster("n1", "n2") as cluster, tab(browser, viewport={"width": 360, "height": 700}) as page:
        n1, _ = cluster.start()
        cluster.add_unused_sites(1000)
        page.goto(n1.url)
        shows(page, "All 2 nodes are up")
        click(page, "Sites", "link")
        names = page.locator("tbody th")
        shows(page, "The first 100 of 1,000 sites")
        click(page, "Show more")
        expect(names.last).to_have_text("shop-199")
        click(page, "Needs attention 0")
        shows(page, "No site matches")
        click(page, "Never connected 1,000")
        page.get_by_label("Search sites").fill("SHOPS/987")
        expect(names).to_have_text(["shop-987"])
        check_accessible(page)
        click(page, "shop-987", "link")
        expect(page.get_by_label("Read and write")).to_have_value("shops/987")
        check_accessible(page)
        page.go_back()
        page.reload()
        expect(names).to_have_text(["shop-987"])
        expect(page.get_by_role("button", pressed=True)).to_have_text("Never connected 1")

        # Adding a name twice would lock the first site out.
        key = n1.get("/sites/shop-1").json()["public_key"]
        click(page, "Add a site", "link")
        page.get_by_label("Name").fill("shop-1")
        page.get_by_label("Read only").fill("/")
        click(page, "Add")
        expect(page.get_by_role("alert")).to_contain_text("already")
        assert n1.get("/sites/shop-1").json()["public_key"] == key


def test_a_stale_page_asks_before_it_replaces_a_newer_value(page, node):
    node.put("/kv/a?ttl=1h", "one\r\ntwo\r\n")
    expiry = node.get("/kv/a").headers["kvs-expires-at"]
    page.goto(f"{node.url}/ui/#/keys/a?edit")
    page.get_by_role("textbox", name="Value").fill("mine\ntwo\n")
    node.put("/kv/a?ttl=keep", "theirs")
    shows(page, "has changed since you began")
    # The draft and its version survive a visit to another view.
    click(page, "Cluster", "link")
    page.go_back()
    click(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("theirs")
    expect(page.get_by_role("dialog")).to_contain_text("mine")
    check_accessible(page)
    click(page, "Keep the current value")
    assert node.get("/kv/a").body == b"theirs"
    click(page, "Save")
    click(page, "Replace it with mine")
    node.reads("a", "mine\r\ntwo\r\n")
    assert node.get("/kv/a").headers["kvs-expires-at"] == expiry

    click(page, "Delete")
    node.put("/kv/a", "newer")
    click(page.get_by_role("dialog"), "Delete")
    expect(page.get_by_role("dialog")).to_contain_text("newer")
    click(page, "Delete it anyway")
    shows(page, "This key has no value")
    # The history loads after the value, and until then its button undoes the previous change.
    expect(page.locator("summary").first).to_contain_text("Deleted")
    click(page, "Undo this change")
    click(page, "Restore it")
    node.reads("a", "newer")


def test_restoring_holds_no_surprises(page, node):
    node.put("/kv/a?ttl=1ms", "x" * 3000 + "brief")
    node.put("/kv/a", "x" * 3000 + "mistake")
    page.goto(f"{node.url}/ui/#/keys/a")
    expect(page.locator("ins")).to_contain_text("mistake")
    click(page, "Undo this change")
    shows(page, "it will never expire")
    click(page, "Cancel")
    page.get_by_role("button", name="Undo this change").focus()
    node.put("/kv/a", "a colleague's fix")
    expect(value(page)).to_have_text("a colleague's fix")
    expect(page.locator("summary").nth(1)).to_be_focused()


def test_keys_are_created_uploaded_and_downloaded(page, node):
    page.goto(f"{node.url}/ui/#/keys")
    shows(page, "No keys yet")
    check_accessible(page)
    click(page, "New key", "link")
    page.get_by_label("Key", exact=True).fill("a/../b")
    page.get_by_label("Content type").fill(JSON)
    for text, problem in [("{", "not valid JSON"), ('{"n": 1.10}', "cannot have `.` or `..`")]:
        page.get_by_role("textbox", name="Value").fill(text)
        click(page, "Create")
        shows(page, problem)
    page.get_by_label("Key", exact=True).fill("strong/b")
    page.get_by_label("Expires after").fill("soon")
    click(page, "Create")
    expect(page.get_by_role("alert")).to_contain_text("soon")
    page.get_by_label("Expires after").fill("3h")
    click(page, "Create")
    expect(value(page)).to_contain_text('"n": 1.10')
    shows(page, "in 2 h")
    expect(page.locator(".trail .badge")).to_have_text("Strong")

    click(page, "New key", "link")
    page.get_by_label("Or upload a file").set_input_files(
        {"name": "dot.gif", "mimeType": "image/gif", "buffer": PIXEL}
    )
    click(page, "Create")
    expect(page.get_by_alt_text("The value as an image")).to_have_js_property("naturalWidth", 1)
    assert node.get("/kv/strong/dot.gif").body == PIXEL
    click(page, "Hex", "link")
    page.reload()
    expect(value(page)).to_contain_text("47 49 46 38")
    with page.expect_download() as download:
        click(page, "Download")
    assert download.value.path().read_bytes() == PIXEL


def test_hostile_keys_and_values_are_only_shown(page, node):
    script = "<img src=x onerror=alert(1)><script>alert(2)</script>"
    image = '<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9" onload="alert(3)"/>'
    node.put("/kv/page", script, "text/html")
    node.put("/kv/image", image, "image/svg+xml")
    node.put("/kv/empty", "")
    node.put("/kv/deep", "[" * 100_000 + "]" * 100_000, JSON)
    node.put("/kv/mixed", "a\u05d0" * 170_000)
    node.put("/kv/huge", b"x" * (16 << 20))
    names = {
        "<img src=x onerror=alert(4)>": None,
        "a?b#c%2F&d=+ e": None,
        "w" * 1024: None,
        "gpj.\u202eexe\n": "gpj.⟨U+202E⟩exe⟨U+000A⟩",
    }
    page.goto(f"{node.url}/ui/#/keys/page")
    expect(value(page)).to_have_text(script)
    for name, shown in names.items():
        node.put(f"/kv/{quote(name, safe='')}", f"{name}.")
        row(page, shown or name).click()
        expect(page.get_by_role("heading", level=1)).to_have_text(shown or name)
        expect(value(page)).not_to_contain_text("\u202e")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    row(page, "image").click()
    click(page, "Image", "link")
    expect(page.get_by_alt_text("The value as an image")).to_have_js_property("naturalWidth", 9)
    row(page, "empty").click()
    shows(page, "The value is empty")
    row(page, "deep").click()
    expect(value(page)).to_contain_text("[")
    row(page, "mixed").click()
    expect(value(page)).to_contain_text("a\u05d0")
    row(page, "huge").click()
    expect(value(page)).to_contain_text("xxx")
    shows(page, "This is only the beginning")
    with page.expect_download() as download:
        click(page, "Download")
    assert download.value.path().stat().st_size == 16 << 20
    click(page, "Edit", "link")
    shows(page, "cannot be edited as text")
    assert (
        "trusted"
        in page.evaluate(
            "try { document.body.innerHTML = 'x' } catch (error) { error.message }"
        ).lower()
    )
    for address in ["#/keys/%zz", "#/elsewhere"]:
        page.goto(f"{node.url}/ui/{address}")
        shows(page, "This page does not exist")


def test_a_folder_with_50000_children_works_by_keyboard(page, node):
    for batch in range(50):
        puts = [{"put": {"key": f"many/{batch:02}{n:03}", "data": n}} for n in range(1000)]
        assert node.request("POST", "/txn", json.dumps({"success": puts})).status == 200
    page.goto(f"{node.url}/ui/#/keys")
    expect(row(page, "many")).to_be_visible()
    page.get_by_role("link", name="New key").focus()
    press = lambda *keys: [page.keyboard.press(key) for key in keys]
    press("Tab", "ArrowRight")
    expect(page.get_by_role("treeitem")).to_have_count(202)
    press("End", "Enter")
    expect(row(page, "00200")).to_be_focused()
    press("ArrowDown", "Enter")
    expect(value(page)).to_have_text("201")
    node.request("DELETE", "/kv/many/00201")
    expect(row(page, "00202")).to_be_focused()
    press("ArrowLeft", "ArrowLeft")
    expect(page.get_by_role("treeitem")).to_have_count(1)
    page.get_by_label("Filter keys").fill("4999")
    shows(page, "15 matches.")
    page.reload()
    expect(page.get_by_role("link", name="many/49999")).to_be_visible()


def test_the_page_continues_after_the_node_was_killed_or_frozen(page, node):
    node.put("/kv/a", "before")
    page.goto(f"{node.url}/ui/#/keys/a")
    expect(value(page)).to_have_text("before")
    node.kill()
    shows(page, "Connection lost")
    check_accessible(page)
    click(page, "Delete")
    click(page.get_by_role("dialog"), "Delete")
    shows(page, "The outcome is unknown")
    node.start()
    node.put("/kv/a", "after")
    node.put("/kv/b", "new")
    expect(value(page)).to_have_text("after")
    expect(row(page, "b")).to_be_visible()
    expect(page.get_by_text("Connection lost")).to_be_hidden()
    node.freeze()
    shows(page, "Connection lost")
    node.thaw()
    expect(page.get_by_text("Connection lost")).to_be_hidden()


def test_a_hidden_tab_holds_no_watch(page, node):
    watches = lambda count: eventually(
        "watches", lambda: f"kvs_watchers {count}".encode() in node.get("/metrics").body
    )
    # A headless browser never hides a tab by itself.
    hide = """(hidden) => {
        Object.defineProperty(document, 'hidden', { value: hidden, configurable: true });
        document.dispatchEvent(new Event('visibilitychange'));
    }"""
    page.goto(f"{node.url}/ui/#/keys")
    watches(1)
    page.evaluate(hide, True)
    watches(0)
    node.put("/kv/missed", "x")
    page.evaluate(hide, False)
    expect(row(page, "missed")).to_be_visible()
    click(page, "Cluster", "link")
    watches(0)


def test_a_syncing_node_says_so_and_then_shows_its_keys(page):
    with Cluster("n1", "n2", settings={"sync.bootstrap_wait": "10m"}) as cluster:
        n1, n2 = cluster.nodes
        n1.start()
        page.goto(n1.url)
        shows(page, "This node is waiting for its first sync")
        check_accessible(page)
        click(page, "Keys", "link")
        expect(page.locator(".list")).to_contain_text("initial sync")
        n2.start()
        shows(page, "No keys yet")
        expect(page.get_by_text("This node is not ready")).to_be_hidden()


def test_a_token_is_asked_for_and_limits_what_is_offered(page):
    with Cluster("n1", tokens=True) as cluster:
        (node,) = cluster.start()
        for key in ["app/a", "docs/b", "secret/c"]:
            node.put(f"/kv/{key}", "x")
        page.goto(f"{node.url}/ui/#/keys/app/a")
        sign_in(page, "a.b.c")
        expect(page.get_by_role("alert")).to_contain_text("token")
        check_accessible(page)
        scopes = ["read:app/a", "cas:app/a", "read:docs"]
        token = cluster.token(*scopes)
        sign_in(page, token)
        click(page, "Edit", "link")
        assert page.evaluate("localStorage.length + document.cookie.length") == 0

        # The edit survives a new sign-in.
        page.get_by_role("textbox", name="Value").fill("edited")
        cluster.kvs("token", "revoke", token, "--url", node.url, "--token", cluster.admin)
        shows(page, "revoked")
        sign_in(page, cluster.token(*scopes))
        click(page, "Save")
        node.reads("app/a", "edited")
        expect(value(page)).to_have_text("edited")
        node.put("/kv/app/a", "followed")
        expect(value(page)).to_have_text("followed")

        page.get_by_label("Prefix").select_option("docs")
        row(page, "b").click()
        expect(value(page)).to_have_text("x")
        for offer in ["Edit", "Delete", "New key"]:
            expect(page.get_by_text(offer, exact=True)).to_be_hidden()
        page.goto(f"{node.url}/ui/#/keys/secret/c")
        shows(page, "Your token cannot read this key")
        click(page, "Cluster", "link")
        shows(page, "This node is ready")
        expect(page.locator(".chart")).to_have_count(0)
        click(page, "Sign out")
        expect(page.get_by_label("Token")).to_be_visible()


def test_anonymous_readers_need_no_token_on_a_phone(browser):
    phone = {"width": 360, "height": 700}
    with (
        Cluster("n1", tokens=True, settings={"auth.allow_anonymous_read": True}) as cluster,
        tab(browser, viewport=phone) as page,
    ):
        (node,) = cluster.start()
        node.put("/kv/a", "public")
        page.goto(node.url)
        click(page, "a", "link")
        expect(value(page)).to_have_text("public")
        expect(page.get_by_text("Edit")).to_be_hidden()
        check_accessible(page)
        click(page, "Sign in")
        sign_in(page, cluster.admin)
        expect(page.get_by_role("link", name="Edit")).to_be_visible()
        click(page, "Cluster", "link")
        shows(page, "Peak")
        check_accessible(page)


def test_the_page_is_small_and_easy_to_find(page, node):
    sizes = []
    page.on("response", lambda it: "/ui/" in it.url and sizes.append(len(it.body())))
    page.goto(f"{node.url}/ui/")
    shows(page, "This node is ready")
    assert 50_000 < sum(sizes) < 300_000
    assert (
        node.get("/ui/app.js", headers={"if-none-match": node.get("/ui/").headers["etag"]}).status
        == 304
    )
    assert (
        node.get("/ui").headers["location"],
        node.get("/").status,
        node.get("/ui/../kv").status,
    ) == ("ui/", 404, 404)
    assert f"{node.url}/ui/" in node.log.read_text()

    opener = node.cluster.home / "opener"
    opener.write_text('#!/bin/sh\necho "$1$KVS_TOKEN" >opening && mv opening opened\n')
    opener.chmod(0o700)
    node.cluster.spawn(
        [binary(), "ui"], env={"KVS_URL": node.url, "KVS_TOKEN": "secret", "BROWSER": opener}
    )
    opened = node.cluster.home / "opened"
    assert (
        eventually("a browser starts", lambda: opened.exists() and opened.read_text())
        == f"{node.url}/ui/\n"
    )
