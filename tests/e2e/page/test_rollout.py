"""The sites and their rollouts on the page, and its warning before an edit that would cause drift."""

import subprocess

from browser import announces, check_accessible, click, save, shows, sign_in
from playwright.sync_api import expect
from rig import PATIENCE, Cluster, Uplink, eventually


def test_a_rollout_is_shown_and_an_edit_by_hand_needs_a_second_look(page):
    with Cluster("n1", "n2", tokens=True) as cluster:
        hub, _ = cluster.start()
        kvs = lambda *words: cluster.kvs("--url", hub.url, "--token", cluster.admin, *words)
        (cluster.home / "web").mkdir()
        (cluster.home / "web/motd.txt").write_text("hello")
        apply = lambda label: kvs("apply", "web", "config", "--private", "--label", label)
        apply("first")
        cluster.add_unused_sites(1)
        sites = {}
        for name, check in [("good", "true"), ("bad", "echo '<b>no way</b>'; test ! -e new")]:
            scope = ["--read", "config", "--write", name, "--hub", Uplink(hub).address]
            site = sites[name] = cluster.start_site(name, kvs("site", "add", name, *scope))
            follow = ["follow", "config", f"{name}-files", "--check", check, "--url", site.url]
            cluster.spawn([cluster.binary, *follow])

        eventually("both run it", lambda: hub.get("/rollout/config").body.count(b'"running"') == 2)
        (cluster.home / "web/new").write_text("")
        apply("a1b2c3")

        narrow = cluster.token("read:config")
        seen = lambda: hub.get("/rollout/config", token=narrow).body
        assert b"no way" not in eventually("it fails", lambda: b'"failed"' in seen() and seen())
        assert hub.get("/rollouts", token=cluster.token("read:other")).json() == {"prefixes": []}

        command = [cluster.binary, "--url", hub.url, "--token", cluster.admin, "rollout", "config"]
        rollout = cluster.spawn(command, stdout=subprocess.PIPE, text=True)
        assert "it still runs first;" in rollout.communicate(timeout=PATIENCE)[0]

        page.goto(f"{hub.url}/ui/")
        sign_in(page, cluster.admin)
        shows(page, "2 connected")
        shows(page, "1 of 3 sites runs a1b2c3")
        shows(page, "1 failing")
        shows(page, "1 of 3 sites is failing")
        assert page.locator(".finding.good").count() == 0
        check_accessible(page)
        click(page, "config/", "link")
        shows(page, "<b>no way</b>")
        expect(page.get_by_role("row", name="bad")).to_contain_text("It still runs first")
        expect(page.get_by_role("rowheader")).to_have_text(["bad", "good", "shop-0"])
        page.goto(f"{hub.url}/ui/#/sites")
        shows(page, "Needs attention 1")
        shows(page, "follower of config/ has failed")
        click(page, "bad", "link")
        shows(page, "<b>no way</b>")

        page.goto(f"{hub.url}/ui/#/keys/config/motd.txt?edit")
        save(page, "by hand")
        shows(page, "This folder is managed by kvs apply")
        assert hub.get("/kv/config/motd.txt").body == b"hello"
        click(page, "Change it anyway")
        announces(page, "Saved.")
        page.goto(f"{hub.url}/ui/#/keys/config/")
        click(page, "See its rollout", "link")
        shows(page, "motd.txt was changed.")
        page.set_viewport_size({"width": 360, "height": 700})
        check_accessible(page)

        page.goto(f"{hub.url}/ui/#/")
        sites["good"].stop()
        shows(page, "1 rollout without a running site")
        kvs("site", "remove", "bad")
        shows(page, "No site is connected")
        assert page.locator(".finding.good").count() == 0
