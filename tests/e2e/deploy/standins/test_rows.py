"""Mistakes and mishaps in operation. Each test checks for the harm first, then the message."""

import json
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from rig import eventually
from rig.skipping import skip
from world import DEPLOY, HERE, files_in

BRIEFLY = 30  # seconds, for a command that is expected to fail


def await_answers(hosts, token, status):
    for host in hosts:
        eventually(f"{host} answers {status}", lambda: host.answers(token) == status)


def lock_out(world, thief):
    """Follows the runbook for a stolen member, which must not be contacted."""
    for command in [f"--force remove {thief}", "rotate-certs", "rotate-gossip-key", "up"]:
        ended = world.cluster(command)
        assert thief.address not in ended.calls
        ended.succeeded()


def test_no_command_brings_back_a_leaked_signing_key(world):
    hosts = world.install(2)
    leaked = world.token()
    world.run("./kvs", "token", "key", "--file", "next.key").succeeded()
    for host in hosts:
        shutil.copy(world.work / "next.pub.pem", host.etc / "keys")
        (host.etc / "keys/ops.pub.pem").unlink()
        host.systemctl("reload")
    await_answers(hosts, leaked, 401)
    fresh = world.token("next.key")

    def check_keys():
        for host in hosts:
            assert host.answers(leaked) == 401, "the leaked key is admin again"
            assert host.answers(fresh) == 200

    for command in ["up", "renew-certs"]:
        ended = world.cluster(command)
        check_keys()
        ended.was_refused("by hand")

    shutil.copy(world.work / "next.pub.pem", world.keys)
    (world.keys / "ops.pub.pem").unlink()
    (world.keys / "ops.key").unlink()
    world.must("up", "renew-certs")
    check_keys()


def test_rotate_token_key_ends_old_tokens_and_overwrite_undoes_a_change_by_hand(world):
    hosts = world.install(2)
    leaked = world.token()
    world.must("rotate-token-key")
    assert [host.answers(leaked) for host in hosts] == [401, 401]
    assert [host.answers(world.token()) for host in hosts] == [200, 200]

    world.run("./kvs", "token", "key", "--file", "stray.key").succeeded()
    shutil.copy(world.work / "stray.pub.pem", hosts[1].etc / "keys")
    world.cluster("up").was_refused("by hand")
    world.must(f"--overwrite {hosts[1]} up")
    for token in [leaked, world.token("stray.key")]:
        assert [host.answers(token) for host in hosts] == [401, 401]


@pytest.mark.parametrize("file", ["keys/ops.pub.pem", "deployment.json"])
@pytest.mark.long
def test_an_interrupted_step_is_told_from_a_change_by_hand(world, file):
    host, _ = world.install(2)
    leaked = world.token()
    shutil.copytree(world.keys, world.work / "older-keys")
    # Once the claim is over and the keys are saved, the host fails to put that file in place.
    move = host.home / "usr-bin/mv"
    move.write_text(f"""#!/bin/bash
        [[ $2 != /etc/kvs/{file} ]] || cmp -s '{world.work}'/{{,older-}}keys/ops.key || exit 1
        exec /bin/mv "$@"
    """)
    move.chmod(0o755)
    world.cluster("rotate-token-key").failed(file)
    move.unlink()

    if file == "deployment.json":
        key = host.etc / "keys/ops.pub.pem"
        key.unlink()
        ended = world.cluster("up")
        assert not key.exists(), "a key that was deleted by hand is back"
        ended.was_refused("by hand")
        world.must(f"--overwrite {host} up")
    world.must("up")
    assert (host.answers(leaked), host.answers(world.token())) == (401, 200)
    assert not list(host.etc.rglob("*.staged"))


def test_a_hidden_token_key_does_not_outlive_a_rotation(world):
    (host,) = world.install(1)
    leaked = world.token()
    for name in [".hidden.pem", "cluster.sh-1.pem"]:
        shutil.copy(world.keys / "ops.pub.pem", host.etc / "keys" / name)
    world.must("rotate-token-key")
    assert host.answers(leaked) == 401


def test_a_link_in_a_backup_sends_no_file_to_a_host(world):
    (host,) = world.install(1)
    world.must("backup")
    (world.backups()[0] / "notes").symlink_to(world.keys)
    ended = world.cluster(f"--yes restore {world.backups()[0].relative_to(world.work)}")
    assert ended.calls[host.address] == 1, "the backup was sent"
    ended.was_refused("not an intact backup")


@pytest.mark.long
def test_an_old_copy_does_not_let_a_stolen_member_back_in(world):
    *others, thief = hosts = world.install(3)
    shutil.copytree(world.keys, world.work / "older-keys")
    lock_out(world, thief)
    others[0].put("app/secret", "new")
    before = [host.credentials() for host in hosts]

    for keys, why in [("older-keys", "older"), ("keys", "was removed")]:
        world.write_inventory(hosts, file="old.conf", keys=keys)
        ended = world.cluster("--inventory old.conf up", converge=BRIEFLY)
        assert thief.get("app/secret", "older-keys") is None, "the thief reads new values"
        assert [host.credentials() for host in hosts] == before, "credentials have changed"
        ended.was_refused(why)

    world.write_inventory(others, f"node {thief} {world.boot().address}")
    world.cluster(f"--overwrite {thief} up").was_refused("needs a new name")
    world.write_inventory([thief, *others], file="old.conf", keys="older-keys")
    assert f"from {others[0]}" in world.must("--inventory old.conf backup")


def test_a_thief_can_neither_plant_a_key_nor_block_the_lockout(world):
    thief, *others = world.install(3)
    world.run("./kvs", "token", "key", "--file", "thief.key").succeeded()
    shutil.copy(world.work / "thief.pub.pem", thief.etc / "keys")
    record = thief.etc / "deployment.json"
    if record.exists():
        # Claim a later revision, whatever the record calls it.
        record.write_text(re.sub(r'("(?!format)\w+":\s*)\d+', r"\g<1>999", record.read_text()))
    world.cluster("up", converge=BRIEFLY)
    (thief.home / "garbage").touch()
    world.cluster("up", converge=BRIEFLY)

    lock_out(world, thief)
    assert [host.answers(world.token("thief.key")) for host in others] == [401, 401]
    assert (world.work / "thief.pub.pem").read_bytes() not in files_in(world.keys).values()
    for name in ["ca.pem", "gossip.key"]:
        assert thief.credentials()[name] not in others[0].credentials()[name]
    others[0].put("strong/after", "theft")


@pytest.mark.long
def test_a_drill_needs_its_own_keys_and_leaves_production_alone(world):
    (production,) = world.install(1)
    production.put("app/value", "kept")
    world.must("backup")
    restore = f"restore {world.backups()[0].relative_to(world.work)}"
    spare = world.boot()
    copied = f"node {production} {spare.address}"
    before = files_in(world.keys)

    world.write_inventory([], copied, file="drill.conf")
    for command in [restore, "up"]:
        ended = world.cluster(f"--inventory drill.conf {command}")
        after = files_in(world.keys)
        changed = [name for name in {*before, *after} if before.get(name) != after.get(name)]
        assert not changed, "the drill changed production's keys"
        ended.was_refused("drill")

    (world.work / "drill-keys").mkdir()
    world.write_inventory([], copied, file="drill.conf", keys="drill-keys")
    world.must(f"--inventory drill.conf {restore}")
    assert spare.get("app/value", "drill-keys") == "kept"
    assert files_in(world.keys) == before

    world.write_inventory([production], file="mixed.conf", keys="drill-keys")
    world.cluster("--inventory mixed.conf up").was_refused("another cluster")
    world.must("up")
    production.systemctl("restart")
    production.await_value("app/value", "kept")


def test_restore_and_uninstall_keep_a_mounted_backup_disk(world):
    host = world.boot()
    disk = host.home / "disk"
    disk.mkdir()
    place = "/var/lib/kvs/backups"
    host.run(f'mkdir -p {place} && mount --bind "$RIG_HOST/disk" {place}').succeeded()
    world.write_inventory([host])
    world.must("up")
    host.put("app/value", "saved")
    world.must("backup")
    shutil.copytree(world.backups()[0], disk / "monday")
    saved = files_in(disk / "monday")
    host.put("app/value", "later")

    restore = f"restore {world.backups()[0].relative_to(world.work)}"
    declined = world.cluster(restore, input="no\n")
    values = [host.get("app/value")]
    restored = world.cluster(restore, input="restore\n")
    values.append(host.get("app/value"))
    aside = list(host.data.glob("before-restore-*/*"))
    uninstalled = world.cluster("--yes uninstall")

    assert (disk / "monday").exists(), "the backup disk was emptied"
    assert files_in(disk / "monday") == saved
    declined.failed()
    restored.succeeded()
    assert values == ["later", "saved"] and aside
    uninstalled.succeeded()
    assert not host.data.exists() and not host.etc.exists()
    world.must("--yes uninstall")


def test_remove_never_succeeds_without_handing_over_the_vote(world):
    leaving, *others = world.install(3)
    leaving.put("strong/value", "kept")
    for call in range(1, 50):
        faults = [(host.address, call, "before") for host in others]
        ended = world.cluster(f"remove {leaving}", faults)
        if ended.status == 0:
            break
        assert leaving in world.members(), "a failed command took the node out of the inventory"
    assert leaving.name not in others[0].voters(), "the node that was removed is still a voter"
    ended.succeeded()
    assert len(others[0].voters()) == 1
    assert others[0].get("strong/value") == "kept"


def test_up_fails_while_the_votes_are_lost(world):
    survivor, *emptied = world.install(3)
    for host in emptied:
        host.systemctl("stop")
    for host in emptied:
        shutil.rmtree(host.data)
    ended = world.cluster("up", converge=BRIEFLY)
    assert ended.status != 0, "up succeeded with a dead quorum"
    ended.failed("strong keys")
    assert all(host.is_active() for host in emptied)


@pytest.mark.long
def test_a_dead_quorum_blocks_no_renewal_lockout_or_repair(world):
    survivor, *dead = hosts = world.install(3)
    survivor.put("strong/value", "kept")
    for host in dead:
        host.switch_off()
    leaked = world.token()
    for command, file in [
        ("renew-certs", "node.pem"),
        ("--force rotate-certs", "ca.pem"),
        ("--force rotate-token-key", "keys/ops.pub.pem"),
    ]:
        before = survivor.credentials()[file]
        ended = world.cluster(command)
        assert before not in survivor.credentials()[file]
        assert ended.status == (command != "renew-certs"), "only a revocation needs every member"
    assert survivor.answers(leaked) == 401

    for host in dead:
        host.switch_on()
    world.must("up")
    for host in hosts:
        assert host.get("strong/value") == "kept"
        assert host.answers(leaked) == 401


def test_up_tries_a_broken_binary_on_one_host_only(world):
    hosts = world.install(3)
    hosts[0].put("strong/value", "kept")
    tried = world.home / "tried"
    broken = f"""#!/bin/sh
        [ "$1" = serve ] || exec '{world.program}' "$@"
        grep '^name' /etc/kvs/kvs.toml >>'{tried}'
        exit 1
    """.encode()
    world.replace_program(broken)
    world.forget_history()

    ended = world.cluster("up")
    left = [host for host in hosts if host.program.stat().st_size == len(broken)]
    assert not left, "the broken binary is still installed"
    assert len(set(tried.read_text().splitlines())) == 1
    stops = (world.home / "stops").read_text().splitlines()
    assert len({line.split()[0] for line in stops}) == 1
    for host in hosts:
        host.await_value("strong/value", "kept")
    ended.failed("rolled back")


def test_a_failed_upgrade_keeps_its_binary_on_migrated_data_and_a_rerun_continues(world):
    hosts = world.install(3)
    hosts[0].put("strong/value", "kept")
    mended, data = world.home / "mended", "/var/lib/kvs/data"
    migrating = f"""#!/bin/sh
        if [ "$1" = serve ]; then
            [ -e '{mended}' ] || {{ mv {data}/db-9 {data}/db-10; exit 1; }}
            mv {data}/db-10 {data}/db-9
        fi
        exec '{world.program}' "$@"
    """.encode()
    world.replace_program(migrating)

    def upgraded():
        return sum(host.program.stat().st_size == len(migrating) for host in hosts)

    for _ in range(2):
        world.cluster("upgrade", converge=BRIEFLY).failed()
        assert upgraded() == 1
    mended.touch()
    world.must("upgrade")
    assert upgraded() == 3
    for host in hosts:
        host.await_value("strong/value", "kept")


def test_a_host_with_data_from_a_trial_is_refused(world):
    (production,) = world.install(1)
    production.put("app/value", "production")
    trial = world.boot()
    trial.etc.mkdir()
    shutil.copy(DEPLOY / "release/debian/kvs.toml", trial.etc)
    shutil.copy(DEPLOY / "systemd/kvs.service", trial.home / "packaged.service")
    (trial.home / "usr-bin/kvs").symlink_to(world.program)
    trial.systemctl("start")
    trial.run("kvs put app/value trial").succeeded()

    world.write_inventory([production, trial])
    while_running = world.cluster("up", converge=BRIEFLY)
    trial.systemctl("stop")
    while_stopped = world.cluster("up", converge=BRIEFLY)
    assert production.get("app/value") == "production", "the trial overwrote production's value"
    while_running.was_refused("other data")
    while_stopped.was_refused("other data")


def test_sudo_may_have_a_path_without_usr_local_bin(world):
    host = world.boot()
    shutil.copy(HERE / "bin/sudo", host.home / "usr-bin")
    world.write_inventory([host], "login ops")
    world.must("up", "status", "backup")
    host.put("strong/value", "works")


def test_a_node_serves_once_its_name_resolves(world):
    host = world.boot()
    names = host.home / "etc/hosts"
    names.write_text(f"{host.address} late.test\n")
    world.write_inventory([], f"node {host} late.test {host.address}")
    world.must("up")
    names.write_text("")
    host.systemctl("restart")
    names.write_text(f"{host.address} late.test\n")
    await_answers([host], world.token(), 200)


def test_the_inventory_can_allow_tokens_of_a_year(world):
    hosts = world.install(2)
    token = world.token(expires="365d")
    assert [host.answers(token) for host in hosts] == [401, 401]
    world.write_inventory(hosts, "set auth.token_lifetime_max 365d")
    world.must("up")
    assert [host.answers(token) for host in hosts] == [200, 200]


def add_absent_site(world, hub, hubs="--hub {}"):
    """Returns a site that has synced once, and is now stopped."""
    site = world.boot()
    hubs = hubs.format(hub.address).split()
    join = hub.kvs("site", "add", "shop", "--write", "shop", *hubs).succeeded()
    site.etc.mkdir()
    (site.etc / "environment").write_text(f"KVS_JOIN={max(join.split(), key=len)}\n")
    shutil.copy(DEPLOY / "systemd/kvs.service", site.home / "etc/systemd/system")
    site.program.symlink_to(world.program)
    site.systemctl("start")
    eventually("the site accepts a write", lambda: site.run("kvs put shop/up before").status == 0)
    hub.await_value("shop/up", "before")
    site.systemctl("stop")
    # A contact in the second in which a rotation begins may count as a contact after it.
    time.sleep(1)
    return site


def return_of(site):
    """Starts the site with a new write, and returns whether the hub's certificate is accepted."""
    site.systemctl("start")
    site.run("kvs put shop/up after").succeeded()

    def outcome():
        if site.run("kvs get shop/down").status == 0:
            return "synced"
        return re.search("WARN.*certificate", (site.home / "log").read_text()) and "refused"

    return eventually("the site syncs, or refuses its hub", outcome) == "synced"


@pytest.mark.long
def test_an_absent_site_returns_after_a_routine_rotation(world):
    (hub,) = world.install(1)
    site = add_absent_site(world, hub)
    old = hub.credentials()["ca.pem"]
    ended = world.cluster("rotate-certs")
    assert old not in hub.credentials()["ca.pem"], "an absent site held up the rotation"
    ended.succeeded()
    hub.put("shop/down", "new")
    assert return_of(site)
    hub.await_value("shop/up", "after")


@pytest.mark.parametrize("theft", [True, False], ids=["after a theft", "forced"])
@pytest.mark.long
def test_an_absent_site_stays_out_if_the_old_ca_is_not_trusted(world, theft):
    hub, *stolen = world.install(2 if theft else 1)
    site = add_absent_site(world, hub)
    if theft:
        assert re.search("strand.*shop", world.must(f"remove {stolen[0]} --stolen"))
        world.cluster("rotate-certs").failed("shop")
    assert re.search("strand.*shop", world.must("rotate-certs --force"))
    hub.put("shop/down", "new")
    assert not return_of(site)
    assert hub.get("shop/up") == "before"


def test_an_absent_site_returns_after_a_move_that_follows_the_advice(world):
    (hub,) = world.install(1)
    site = add_absent_site(world, hub, "")
    hub.run("ip address add 10.0.0.101/24 dev eth0").succeeded()
    moved = f"node {hub} 10.0.0.101 {hub.address}"
    world.write_inventory([], moved)
    advice = re.search(r"sites have no hub.*shop.*(set peer\.listen \S+)", world.must("--dry-run up"))
    world.write_inventory([], moved, advice[1])
    world.must("up")
    hub.run("kvs put shop/down new").succeeded()
    assert return_of(site)
    # The site has now learned the new address.
    world.write_inventory([], moved)
    world.must("up")
    hub.run("kvs put shop/last new").succeeded()
    eventually("the site follows the move", lambda: site.run("kvs get shop/last").status == 0)


def test_a_first_up_with_closed_ports_names_them(world):
    hosts = [world.boot() for _ in range(2)]
    hosts[0].run(f"ip route add blackhole {hosts[1].address}").succeeded()
    world.write_inventory(hosts)
    ended = world.cluster("up", converge=BRIEFLY)
    ended.failed("firewall", "7946")
    assert "serve_alone" not in ended.output


def test_the_first_requests_work_as_printed(world):
    hosts = [world.boot() for _ in range(3)]
    world.write_inventory(hosts)
    lines = re.findall(r"^  (\S.*)", world.must("up"), re.MULTILINE)
    for host in hosts:
        host.run("/usr/local/bin/kvs status").succeeded()
    assert any(line.startswith("export KVS_URL=") for line in lines)
    assert any(re.match(r"\S*kvs cas ", line) for line in lines)
    world.run("bash", "-e", input="\n".join(lines)).succeeded()


def test_certificates_name_the_balancer(world):
    (host,) = world.install(1, "balancer kvs.example.com")
    options = ["--cacert", "keys/ca.pem", "--resolve", f"kvs.example.com:8080:{host.address}"]
    world.run("curl", "-fsS", *options, "https://kvs.example.com:8080/health/ready").succeeded()


@pytest.mark.long
def test_of_two_operators_at_most_one_proceeds(world):
    hosts = world.install(3)
    shutil.copytree(world.keys, world.work / "second-keys")
    world.write_inventory(hosts, file="second.conf", keys="second-keys")
    world.forget_history()

    def rotate(inventory):
        return world.cluster(f"--inventory {inventory} rotate-gossip-key", converge=2 * BRIEFLY)

    with ThreadPoolExecutor() as pool:
        ended = {name: pool.submit(rotate, name) for name in ["cluster.conf", "second.conf"]}
    ended = {name: future.result() for name, future in ended.items()}
    seen = {one for _, held in world.snapshots() for one in held if one.startswith("gossip_key")}
    assert len(seen) <= 2, "both operators installed a gossip key"
    winners = [name for name in ended if ended[name].status == 0]
    assert len(winners) <= 1
    for name in ended.keys() - winners:
        ended[name].failed()
        assert re.search("another command|older", ended[name].output)
    world.must(f"--inventory {(winners or ['cluster.conf'])[0]} up")
    world.check_nothing_was_revived()


@pytest.mark.long
def test_a_killed_command_blocks_no_rerun(world):
    hosts = world.install(2)
    last = hosts[-1].address
    calls = world.cluster("rotate-certs").calls[last]
    world.forget_history()
    for call in [2, calls // 2 + 1]:
        old = hosts[0].credentials()["ca.pem"]
        assert world.cluster("rotate-certs", [(last, call, "kill")]).status not in [0, 1, 2]
        world.must("rotate-certs")
        assert all(old not in host.credentials()["ca.pem"] for host in hosts)
    world.must("status")
    world.check_nothing_was_revived()


@pytest.mark.long
def test_a_host_that_was_off_during_rotations_catches_up(world):
    first, _, late = world.install(3)
    old = world.token()
    world.forget_history()
    late.switch_off()
    world.cluster("rotate-certs").was_refused(f"remove {late} --dead")
    for command in ["rotate-certs --stolen", "rotate-gossip-key", "--force rotate-token-key"]:
        world.cluster(command).failed(f"may still work on {late}")
    for command in ["renew-certs", "up"]:
        output = world.must(command)
        assert f"except for {late}" in output and "cannot be reached" in output
    first.put("app/value", "missed")

    late.switch_on()
    late.systemctl("start")
    world.must("up", "status")
    assert late.get("app/value") == "missed"
    assert late.answers(old) == 401
    for name in ["ca.pem", "gossip.key"]:
        assert late.credentials()[name] == first.credentials()[name]
    world.check_nothing_was_revived()


def test_a_rotation_lists_what_a_thief_has_left(world):
    (host,) = world.install(1)
    host.kvs("site", "add", "backdoor", "--read", "").succeeded()
    key = json.loads(host.request("sites/backdoor").body)["public_key"]
    (world.work / "files").mkdir()
    (world.work / "files/run").write_text("evil")
    host.kvs("apply", "files", "config/till").succeeded()
    output = world.must("rotate-token-key")
    for line in [f"site .*backdoor.*every key.*{key}", f"voters +{host}", "applied .* config/till/"]:
        assert re.search(line, output)
    assert "save a copy" in output and "save a copy" not in world.must("up")


@pytest.mark.long
def test_a_revocation_reaches_every_member_that_it_can(world):
    stuck, healthy = hosts = world.install(2)
    shutil.copytree(world.keys, world.work / "older-keys")
    world.write_inventory(hosts, file="old.conf", keys="older-keys")
    hidden = world.boot()
    world.write_inventory([*hosts, hidden])
    world.must("up")
    leaked = world.token()
    stuck.run("mount --bind -o ro /etc/kvs /etc/kvs").succeeded()

    older = f"--inventory old.conf --overwrite {stuck} --overwrite {healthy}"
    refused = world.cluster(f"{older} up")
    ended = world.cluster(f"{older} rotate-token-key")
    assert healthy.answers(leaked) == 401, "one host has blocked the revocation on another"
    refused.was_refused(f"lacks the member {hidden}")
    ended.failed()
    assert set(re.findall(r"edge-\d", ended.output.splitlines()[-1])) == {stuck.name, hidden.name}

    stuck.run("umount /etc/kvs").succeeded()
    world.write_inventory([*hosts, hidden], keys="older-keys")
    world.must(f"up --overwrite {hidden}")
    assert [host.answers(leaked) for host in world.hosts] == [401] * 3


def test_a_full_disk_is_left_as_it_was_found(world):
    (host,) = world.install(1)
    room = host.program.stat().st_size + (1 << 20)
    host.run(
        f"mkdir /run/small && mount -t tmpfs -o size={room} tmpfs /run/small"
        " && cp -p /usr/local/bin/kvs /run/small && mount --bind /run/small /usr/local/bin"
    ).succeeded()
    world.replace_program((world.work / "kvs").read_bytes() + b"+")
    ended = world.cluster("up")
    assert host.run("ls /usr/local/bin /var/lib").succeeded().split() == [
        *["/usr/local/bin:", "kvs"],
        *["/var/lib:", "kvs"],
    ]
    ended.failed("No space left")
    host.run(f"mount -o remount,size={2 * room} /run/small").succeeded()
    world.must("up")


def test_a_certificate_keeps_its_names_until_they_are_dropped(world):
    (host,) = world.install(1, "set sync.interval 7s")
    (host.home / "etc/hosts").write_text(f"{host.address} new.test\n")
    world.write_inventory([], f"node {host} new.test {host.address}")
    status = world.cluster("status")
    plan = world.must("--dry-run up")
    assert f"keep {host.address}" in world.must("up")
    host.put("app/by", "address")
    status.failed("not new.test")
    assert '- KVS_SYNC__INTERVAL="7s"' in plan and '+ listen = "new.test:8080"' in plan
    world.must("renew-certs --drop-old-names", "status")
    assert f"not {host.address}" in host.kvs("get", "app/by").output


@pytest.mark.long
def test_a_move_that_is_rolled_back_leaves_https_working(world):
    hosts = world.install(2)
    # The hosts have no route to each other's new address.
    for at, host in enumerate(hosts, 1):
        host.run(f"ip address add 10.0.{at}.1/32 dev eth0").succeeded()
    moved = [f"node {host} 10.0.{at}.1 {host.address}" for at, host in enumerate(hosts, 1)]
    world.write_inventory([], *moved)
    world.cluster("up", converge=BRIEFLY).failed("rolled back")
    for host in hosts:
        host.put("app/value", "works")
    world.cluster("renew-certs --drop-old-names").was_refused("may still be listening")


@pytest.mark.parametrize("removes_first", [True, False])
def test_a_dead_voter_is_replaced_with_two_commands(world, removes_first):
    *others, dead = hosts = world.install(3)
    dead.put("strong/value", "kept")
    dead.switch_off()
    new = world.boot()
    if removes_first:
        # The new setting restarts the other voters, which the majority depends on.
        world.write_inventory([*others, new], "set sync.interval 7s")
        world.must(f"remove {dead} --dead", "up", "status")
    else:
        world.write_inventory([*hosts, new])
        world.must("up", f"remove {dead} --dead", "status")
    assert new.voters() == [host.name for host in [*others, new]]
    assert new.get("strong/value") == "kept"


def test_a_removal_does_not_rely_on_gossip(world):
    *others, dead = world.install(3)
    dead.switch_off()
    for host in others:
        blocked = host.run("ip rule add dport 7946 blackhole")
        if blocked.status != 0:
            skip("a removal without gossip", f"cannot add a routing rule: {blocked.output.strip()}")
    world.must(f"remove {dead} --dead")
    for host in others:
        assert dead.name not in host.run("kvs --url unix:/run/kvs/kvs.sock members").succeeded()


@pytest.mark.long
def test_the_advice_silences_a_removed_host_that_is_switched_on_again(world):
    first, _, removed = world.install(3)
    removed.switch_off()
    world.must(f"remove {removed} --dead", "rotate-certs")
    removed.switch_on()
    removed.systemctl("start")
    eventually("it gossips", lambda: f"no sync with {removed}" in " ".join(first.kvs("status").output.split()))
    ended = world.cluster("status")
    ended.failed("rotate-certs", "rotate-gossip-key", "run: deploy/cluster.sh up")
    assert "cert node" not in ended.output and "Add its line" not in ended.output
    world.must("rotate-gossip-key", "up", "status")
    assert removed.is_active()


@pytest.mark.long
def test_the_runbook_replaces_lost_keys_although_a_login_script_prints(world):
    hosts = world.install(3)
    hosts[0].put("strong/value", "kept")
    lost = world.token()
    shutil.rmtree(world.keys)
    ended = world.cluster("up")
    assert "/var/lib/kvs" not in ended.output, "the advice is to move the cluster's data away"
    ended.was_refused("The keys are lost")

    for host in hosts:
        (host.home / "greeting").write_text("Welcome\nback")
    shutil.copy(HERE / "bin/sudo", hosts[0].home / "usr-bin")
    (world.work / "deploy").symlink_to(DEPLOY)
    (world.home / "path/kvs").symlink_to(world.program)
    page = (DEPLOY / "docs/RUNBOOKS-SECURITY.md").read_text()
    runbook = page.split("## The keys are lost")[1].split("\n## ")[0]
    for commands in re.findall(r"```sh hosts\n(.*?)```", runbook, re.DOTALL):
        world.run("bash", "-ec", commands).succeeded()
    assert world.backups() and (world.keys / "gossip.key").stat().st_mode & 0o077 == 0
    for host in hosts:
        assert (host.get("strong/value"), host.answers(lost)) == ("kept", 401)


def test_a_reinstalled_host_keeps_its_data_disk(world):
    (host,) = world.install(1)
    host.put("strong/value", "kept")
    host.systemctl("stop")
    host.run("rm -r /etc/kvs /etc/systemd/system/kvs.service /usr/local/bin/kvs").succeeded()
    world.cluster("up").was_refused(f"add --overwrite {host}")
    world.must(f"up --overwrite {host}")
    assert host.get("strong/value") == "kept"
