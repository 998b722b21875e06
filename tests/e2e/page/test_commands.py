"""Runs the commands that the page suggests, exactly as it prints them."""

import shutil
import ssl
import subprocess

from browser import check_accessible, click, shows, sign_in, tab
from playwright.sync_api import expect
from rig import DETECTING_FAILURES, ENVIRONMENT, PATIENCE, Cluster, binary, free_port


def paste(cluster, command, **variables):
    """Starts a shell in the cluster's directory, with `kvs` on its PATH."""
    if not (cluster.home / "kvs").exists():
        (cluster.home / "kvs").symlink_to(binary())
    variables["PATH"] = f"{cluster.home}:{ENVIRONMENT['PATH']}"
    return cluster.spawn(["sh", "-c", command], variables, stdout=subprocess.PIPE, text=True)


def run(cluster, command, **variables):
    shell = paste(cluster, command, **variables)
    output, _ = shell.communicate(timeout=PATIENCE)
    assert shell.returncode == 0, command
    return output


def suggestion(page, text):
    return page.locator(".command", has_text=text).inner_text()


def serve_https(cluster):
    """Also puts the CA where deploy/cluster.sh does."""
    shutil.copytree(cluster.home / "keys", cluster.home / "trusted")
    shutil.copy(cluster.home / "ca.pem", cluster.home / "keys")
    cluster.kvs("cert", "node", "--dir", ".", "web", "--host", "127.0.0.1")
    for node in cluster.nodes:
        node.settings["auth.keys_dir"] = "trusted"
        node.settings.update({"http.tls.cert": "web.pem", "http.tls.key": "web-key.pem"})
        node.url = f"https://{node.address}"
        node.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        node.tls.load_verify_locations(cluster.home / "ca.pem")
        node.tls.check_hostname = False


def test_commands_work_with_tls_and_tokens(browser):
    with (
        Cluster("n1", "n2", tokens=True, settings=DETECTING_FAILURES) as cluster,
        tab(browser, ignore_https_errors=True) as page,
    ):
        serve_https(cluster)
        n1, n2 = cluster.start()
        page.goto(n1.url)
        sign_in(page, run(cluster, suggestion(page, "token new")).strip())
        n1.put("/cluster/mode", '{"mode": "read_only"}')
        command = suggestion(page, "mode normal")
        assert "eyJ" not in command
        check_accessible(page)
        run(cluster, command)
        shows(page, "All 2 nodes are up")

        shutil.rmtree(cluster.home / "keys")
        run(cluster, command, KVS_TOKEN=cluster.admin, KVS_CA="ca.pem")
        n2.cut()
        assert "status" in run(cluster, suggestion(page, n2.address))


def test_members_show_their_versions_and_commands_work_without_tokens(page):
    with Cluster("n1", "n2") as cluster:
        n1, _ = cluster.start()
        page.goto(n1.url)
        version = n1.get("/cluster").json()["node"]["software"]
        expect(page.get_by_role("cell", name=version)).to_have_count(2)
        n1.put("/cluster/mode", '{"mode": "read_only"}')
        run(cluster, suggestion(page, "mode normal"))
        shows(page, "All 2 nodes are up")

        page.goto(f"{n1.url}/ui/#/sites?new")
        page.get_by_label("Name").fill("van-7")
        page.get_by_label("Read only").fill("config")
        page.get_by_label("Hubs").fill(n1.settings["peer.listen"])
        click(page, "Add")
        with page.expect_download() as download:
            click(page, "Download", "link")
        download.value.save_as(cluster.home / download.value.suggested_filename)
        paste(cluster, suggestion(page, "--join"), KVS_HTTP__LISTEN=f"127.0.0.1:{free_port()}")
        click(page, "Done")
        shows(page, "Up to date")

        for word in ["http://[::1]:80", "a'; echo $(id) `id` \\ \"\n*", ""]:
            quoted = page.evaluate("async (it) => (await import('./command.js')).quote(it)", word)
            assert run(cluster, f"printf '<%s>' {quoted}") == f"<{word}>"
