#!/usr/bin/env python3
"""Takes screenshots of the page, and measures it on a large and busy node.

look.py screens DIR   each view at three widths in both themes
look.py measure       the first view with KVS_PAGE_KEYS (1000000) keys, and the memory during
                      KVS_PAGE_SECONDS (600) of 1,000 changes a second
"""

import itertools
import json
import os
import random
import sys
import threading
import time
from datetime import datetime, timezone
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[1]))

from browser import chromium, click, save, shows, sign_in, tab
from rig import DETECTING_FAILURES, Cluster, Uplink

WIDTHS = {390: 800, 820: 900, 1280: 860}


def settings(**changes):
    hours = {"open": "08:00", "close": "20:00"}
    values = {
        "currency": "EUR",
        "tax_percent": 19,
        "self_checkout": False,
        "hours": hours,
        **changes,
    }
    return json.dumps(values), "application/json"


def screens(browser, directory):
    def shoot(name, node, address, text, prepare=lambda page: None, linger=0):
        with tab(browser) as page:
            page.goto(f"{node.url}/ui/{address}")
            prepare(page)
            shows(page, text)
            page.wait_for_timeout(1000 * linger)
            for (width, height), scheme in itertools.product(WIDTHS.items(), ["light", "dark"]):
                page.set_viewport_size({"width": width, "height": height})
                page.emulate_media(color_scheme=scheme)
                page.screenshot(
                    path=Path(directory, f"{name}-{width}-{scheme}.png"), full_page=True
                )

    def keep_busy(node, until):
        while time.monotonic() < until:
            for _ in range(random.randrange(2, 9)):
                node.put("/kv/tills/1/total", str(random.random()))
            time.sleep(0.2)

    def add_site(page):
        page.get_by_label("Name").fill("van-7")
        page.get_by_label("Read only").fill("config")
        click(page, "Add")

    def collide(page):
        page.get_by_role("textbox", name="Value").fill(settings(tax_percent=7, self_checkout=True)[0])
        hub.put("/kv/shops/berlin/settings", *settings(self_checkout=True, currency="CHF"))
        click(page, "Save")

    def change_in_table(page):
        click(page, "Guten Tag!")
        page.keyboard.type("Moin!")

    def abandon(page):
        click(page, "Moin!")
        page.keyboard.type("Servus!")
        click(page, "Cluster", "link")
        click(page, "shops/berlin/greeting", "link")

    def create_again(page):
        page.get_by_label("Key", exact=True).fill("flags/dark-mode")
        page.get_by_role("textbox", name="Value").fill("off")
        click(page, "Create")

    with Cluster("depot", "berlin", "lyon", "porto", "oslo", settings=DETECTING_FAILURES) as cluster:
        hub, *_, oslo = cluster.start()
        shoot("empty", hub, "#/keys", "No keys yet")
        for key in [
            "flags/dark-mode",
            "flags/new-checkout",
            "shops/berlin/tills/1",
            "shops/berlin/delivery",
            "strong/nightly",
        ]:
            hub.put(f"/kv/{key}", "on")
        for changes in [{"tax_percent": 16}, {}, {"self_checkout": True}]:
            hub.put("/kv/shops/berlin/settings", *settings(**changes))
        hub.put("/kv/shops/lyon/settings", *settings())
        oslo.put("/kv/shops/berlin/greeting", "Guten Tag!")
        hub.put("/kv/shops/berlin/logo.png", bytes(9000), "image/png")
        prices = {f"item-{n}": {"cents": 99 + 50 * n, "in_stock": n % 3 > 0} for n in range(26)}
        hub.put("/kv/shops/berlin/prices.json", json.dumps(prices, indent=2), "application/json")
        folder = "#/keys/shops/berlin/"
        shoot("folder", hub, folder, "tax_percent", linger=2)
        shoot("folder-edit", hub, folder, "Save", change_in_table)
        shoot("folder-delete", hub, folder, "This deletes", lambda it: click(it, "Delete folder"))
        shoot("exists", hub, "#/keys/?new", "already exists", create_again)
        shoot("healthy", hub, "", "All 5 nodes are up")
        shoot("key", hub, "#/keys/shops/berlin/settings", "Undo this change")
        shoot("edit", hub, "#/keys/shops/berlin/prices.json?edit", "Expires after")
        shoot("restore", hub, "#/keys/shops/berlin/settings", "like this", lambda it: click(it, "Undo this change"))
        at = datetime.now(timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        hub.request("DELETE", "/kv/shops/berlin/delivery")
        hub.put("/kv/shops/berlin/greeting", "Moin!")
        hub.put("/kv/shops/berlin/tills/2", "on")
        past = f"#/keys/shops/?at={at}"
        shoot("past", hub, past, "berlin/delivery")
        shoot("past-restore", hub, past, "To bring back", lambda it: click(it, "Restore the folder"))
        shoot("draft", hub, folder, "This is a draft", abandon)
        shoot("conflict", hub, "#/keys/shops/berlin/settings?edit", "Keep both changes", collide)
        oslo.cut()
        oslo.put("/kv/shops/lyon/settings", *settings(tax_percent=20))
        hub.put("/kv/shops/lyon/settings", *settings(self_checkout=True))
        busy = threading.Thread(target=keep_busy, args=(hub, time.monotonic() + 45))
        busy.start()
        shoot("cut", hub, "", "oslo is not responding", linger=30)
        shoot("alone", oslo, "", "no majority")
        busy.join()
        shoot("copy", oslo, "#/keys/strong/nightly", "copy on this node")
        shoot("unsent", oslo, "#/keys/flags/dark-mode?edit", "sent yet", lambda it: save(it, "off"))
        hub.put("/kv/flags/dark-mode", "auto")
        oslo.heal()
        shoot("lost", oslo, "#/lost", "Keep both changes")
        shoot("dismiss", oslo, "#/lost", "cannot undo", lambda it: click(it, "Dismiss all"))
    with Cluster("depot", "berlin") as cluster:
        hub, _ = cluster.start()
        hub.put("/kv/config/tax", "19")
        site = lambda *words: cluster.kvs("site", *words, "--url", hub.url)
        for name in ["bus-1", "bus-2", "bus-3"]:
            uplink = Uplink(hub)
            scope = ["--read", "config", "--write", f"buses/{name}", "--write", "notes"]
            bus = cluster.start_site(name, site("add", name, *scope, "--hub", uplink.address))
            bus.reads("config/tax", "19")
        cluster.add_unused_sites(996)
        uplink.is_cut = True
        bus.put("/kv/notes/door", "stuck")
        hub.put("/kv/notes/door", "mended")
        bus.put("/kv/buses/bus-3/settings", *settings(tax_percent=20))
        hub.put("/kv/buses/bus-3/settings", *settings())
        hub.put("/sites/bus-3", '{"read": ["notes"], "write": ["buses/bus-3"]}', "application/json")
        shoot("site-offline", bus, "", "This site is offline")
        shoot("site-unsent", bus, "#/keys/buses/bus-3/settings", "Not sent yet")
        uplink.is_cut = False
        shoot("site-lost", hub, "#/lost", "Unverified")
        uplink.is_cut = True
        shoot("site", hub, "#/sites/bus-3", "Away")
        shoot("site-remove", hub, "#/sites/bus-3", "only on its disk", lambda it: click(it, "Remove"))
        shoot("site-join", hub, "#/sites?new", "shown only once", add_site)
        shoot("sites", hub, "#/sites", "of 1,000 sites")
    with Cluster("depot", tokens=True) as cluster:
        (hub,) = cluster.start()
        shoot("sign-in", hub, "", "requires a token")
        hub.put("/cluster/mode", '{"mode": "read_only"}')
        shoot("command", hub, "", "mode normal", lambda it: sign_in(it, cluster.admin))
    with Cluster("depot") as cluster:
        (hub,) = cluster.nodes
        hub.environment["KVS_ANONYMOUS_SCOPES"] = ""
        shoot("closed", hub.start(), "", "port is closed")
    print(f"the screenshots are in {directory}")


def measure(browser):
    keys = int(os.environ.get("KVS_PAGE_KEYS", 1_000_000))
    seconds = int(os.environ.get("KVS_PAGE_SECONDS", 600))

    def write(node, numbers):
        puts = [
            {"put": {"key": f"devices/{number:07}", "data": random.random()}} for number in numbers
        ]
        assert node.request("POST", "/txn", json.dumps({"success": puts})).status == 200

    def timed(what, action, text):
        began = time.monotonic()
        action()
        page.get_by_text(text).first.wait_for()
        print(f"{what}: {1000 * (time.monotonic() - began):.0f} ms", flush=True)

    with Cluster("n1") as cluster, tab(browser) as page:
        (node,) = cluster.start()
        for first in range(0, keys, 1000):
            write(node, range(first, first + 1000))
        timed(
            f"first view of a folder with {keys} keys",
            lambda: page.goto(f"{node.url}/ui/#/keys/devices/"),
            "0000199",
        )
        last = f"devices/{keys - 1:07}"
        timed(
            "finding the last key by name",
            lambda: page.get_by_label("Filter keys").fill(last),
            last,
        )
        page.get_by_label("Filter keys").fill("")
        click(page, "0000000", "treeitem")

        tools = page.context.new_cdp_session(page)
        tools.send("Performance.enable")
        began = time.monotonic()
        for tenth in range(10 * seconds + 1):
            if tenth % 600 == 0 or tenth == 10 * seconds:
                tools.send("HeapProfiler.collectGarbage")
                figures = {
                    it["name"]: it["value"]
                    for it in tools.send("Performance.getMetrics")["metrics"]
                }
                heap = figures["JSHeapUsedSize"] / 1e6
                print(
                    f"{100 * tenth} changes in {time.monotonic() - began:.0f} s: heap {heap:.1f} MB, {figures['Nodes']:.0f} nodes",
                    flush=True,
                )
            # The open key, others on screen, and new keys that make the tree load again.
            write(node, [*range(50), *range(keys + 50 * tenth, keys + 50 * tenth + 50)])
            page.wait_for_timeout(max(0, 1000 * (began + tenth / 10 - time.monotonic())))


if __name__ == "__main__":
    with chromium() as browser:
        {"screens": screens, "measure": measure}[sys.argv[1]](browser, *sys.argv[2:])
