"""The commands that run for long behave as the libraries do."""

import subprocess

import pytest
from callers import Program, SlowClock
from faults import Proxy
from rig import DETECTING_FAILURES, PATIENCE, Cluster, Uplink, eventually, free_port


@pytest.fixture
def nodes(request):
    settings = getattr(request, "param", None)
    with Cluster("n1", "n2", "n3", tokens=True, settings=settings) as cluster:
        yield cluster.start()


def kvs(nodes, *arguments, **variables):
    return Program(nodes, [nodes[0].cluster.binary], *arguments, KVS_CA="", **variables)


def test_a_watch_and_a_lock_outlast_their_token(nodes):
    node, cluster = nodes[0], nodes[0].cluster
    file, new_token = cluster.home / "token", lambda: cluster.token("read:", "write:")
    revoke = lambda it: cluster.kvs(
        "--url", node.url, "--token", cluster.admin, "token", "revoke", it
    )
    file.write_text(first := new_token())
    variables = {"KVS_TOKEN": "", "KVS_TOKEN_FILE": str(file)}
    watch = kvs([node], "watch", "app", **variables)
    job = "echo held; until test -e done; do sleep 0.1; done"
    lock = kvs([node], "lock", "strong/l", "--ttl", "60s", "--", "sh", "-c", job, **variables)
    watch.prints("ready")
    lock.prints("held")
    file.write_text(second := new_token())
    revoke(first)
    version = lambda: node.get("/kv/strong/l").headers.get("kvs-timestamp")
    before = version()
    eventually("the lock is renewed", lambda: version() not in (before, None))
    (cluster.home / "done").touch()
    lock.finish()
    # This time, the new token comes late.
    revoke(second)
    node.put("/kv/app/a", "new")
    eventually("it is refused", lambda: '"401"' in node.get("/metrics").body.decode())
    file.write_text(new_token())
    watch.prints("put +app/a +new")


@pytest.mark.parametrize("nodes", [DETECTING_FAILURES], ids=["detecting"], indirect=True)
def test_a_watch_leaves_a_member_that_is_cut_off(nodes):
    first, second, _ = nodes
    first.put("/kv/flags/a", "on")
    second.reads("flags/a", "on")
    # The commands look for a better node every two seconds, which only pass when the test is ready.
    clock = SlowClock(first.cluster, "watch")
    start = lambda *options: kvs(nodes[:2], "watch", "flags", *options, **clock.variables("cli"))
    watch, changes = start(), start("--changes-only")
    watch.prints("ready")
    eventually("both watch", lambda: "kvs_watchers 2" in first.get("/metrics").body.decode())
    first.cut()
    second.put("/kv/flags/a", "off")
    is_connected = lambda: first.get("/health/readable").json()["replication"]["connected"]
    eventually("the first node knows that it is cut off", lambda: not is_connected())
    clock.advance(2)
    events = lambda it: [" ".join(line.split()[:3]) for line in it.lines()]
    reset = "reset changes may"
    expected = ["put flags/a on", "ready", reset, "put flags/a off", "ready"]
    eventually("they move", lambda: (events(watch), events(changes)) == (expected, [reset]))


def test_a_member_that_is_catching_up_takes_a_strong_put():
    with Cluster("n1", "n2", "n3", settings={"sync.catch_up_wait": "1h"}) as cluster:
        first, _, last = cluster.start()
        last.stop()
        first.stop()
        first.start()
        eventually("it is up", lambda: first.get("/kv/strong/k").status == 404)
        cluster.kvs("--url", first.url, "put", "strong/k", "new")
        assert not first.is_ready()


def failure(cluster, url, *words):
    """Returns the exit status and the message of a command that fails."""
    run = cluster.spawn([cluster.binary, "--url", url, *words], stderr=subprocess.PIPE, text=True)
    _, message = run.communicate(timeout=PATIENCE)
    return run.returncode, message


def test_a_watch_is_only_sent_to_a_node_that_has_passed_its_health_check():
    """The check takes 2 s to fail, and the watch would take 7 s."""
    with Cluster("n1") as cluster, Proxy(cluster.start()[0]) as frozen:
        frozen.lasting_fault = lambda request: request.wait_for_hangup(PATIENCE)
        [node] = cluster.nodes
        command = [cluster.binary, "--url", f"{frozen.url},{node.url}", "watch", "app"]
        with cluster.spawn(command, stdout=subprocess.PIPE).stdout as events:
            assert events.readline() == b"ready\n"
        assert [request.path for request in frozen.requests] == ["/health/readable"]


@pytest.mark.parametrize("command", ["watch app", "lock strong/l -- true"])
def test_a_watch_or_a_lock_that_fails_everywhere_names_every_node(command):
    with Cluster("n1") as cluster:
        urls = [f"http://127.0.0.1:{free_port()}" for _ in range(3)]
        status, message = failure(cluster, ",".join(urls), *command.split())
        assert status == 3 and all(url in message for url in urls), message


def test_an_offline_site_explains_itself_in_the_terms_of_the_command_line():
    with Cluster("n1", "n2") as cluster:
        hub, _ = cluster.start()
        uplink = Uplink(hub)
        terms = ["--read", "strong/a", "--write", "shop", "--hub", uplink.address]
        shop = cluster.start_site("shop", cluster.kvs("--url", hub.url, "site", "add", "s", *terms))
        eventually("the site is ready", shop.is_ready)
        uplink.is_cut = True
        shop.kill()
        eventually("the site is ready again", shop.start().is_ready)
        put = "put shop/a x --copies 2 --copies-wait 10ms".split()
        status, message = failure(cluster, shop.url, *put)
        assert status == 4 and "site is offline" in message and "\\n" not in message, message
        _, message = failure(cluster, shop.url, "ls", "strong/a")
        assert "--consistency local" in message and "consistency=" not in message, message
        cluster.kvs("--url", shop.url, "ls", "strong/a", "--consistency", "local")
