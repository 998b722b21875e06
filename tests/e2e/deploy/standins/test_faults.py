"""Fails the remote calls of each command in turn, before or after their effect.

The command must report the failure, a rerun must complete it, and no step may revive a credential
or stop a majority of the voters. This is too slow for CI; run it with `tests/long.sh deploy`,
which draws KVS_TEST_PERCENT of the cases.

Each scenario prepares one run of its command, yields the command, and then checks its goal.
"""

import filecmp
import math
import os
import random
import re
import shutil

import pytest
from rig import eventually


def start_over(world):
    """Replaces all hosts with three bare ones, and deletes the keys."""
    retire(world.hosts)
    shutil.rmtree(world.keys, ignore_errors=True)
    world.write_inventory([world.boot() for _ in range(3)])


def retire(hosts):
    for host in hosts:
        if not (host.home / "off").exists():
            host.switch_off()
            host.program.unlink(missing_ok=True)


def add_host(world):
    world.write_inventory([*world.members(), world.boot()])
    return world.hosts[-1]


def a_voter_with_a_spare(world):
    if len(world.members()) < 4:
        add_host(world)
        world.must("up")
    voters = world.members()[0].voters()
    return next(host for host in world.members() if host.name in voters)


def check_three_voters(world):
    members = world.members()
    assert len(members) == 3
    names = sorted(host.name for host in members)
    for host in members:
        eventually(f"{host} knows the voters {names}", lambda: host.voters() == names)


def replacing(world, command, file):
    before = {host: host.credentials()[file] for host in world.members()}
    yield command
    for host, old in before.items():
        assert old not in host.credentials()[file], f"{host} still has its old {file}"
    world.must("status")


def up_on_bare_hosts(world):
    start_over(world)
    yield "up"
    check_three_voters(world)
    world.members()[0].put("strong/first", "works")


def up_with_a_new_setting_and_binary(world):
    program = world.work / "kvs"
    world.replace_program(program.read_bytes() + b"+")
    days = 30 + program.stat().st_size - world.program.stat().st_size
    world.write_inventory(world.members(), f"set auth.token_lifetime_max {days}d")
    yield "up"
    for host in world.members():
        assert host.answers(world.token(expires=f"{days}d")) == 200
        host.run(f"cmp '{program}' /proc/$(cat \"$RIG_HOST/node.pid\")/exe").succeeded()


def up_with_an_added_host(world):
    for host in world.members()[3:]:
        world.must(f"remove {host}")
        retire([host])
    added = add_host(world)
    yield "up"
    assert added.is_active()
    world.must("status")


def remove(world):
    leaving = a_voter_with_a_spare(world)
    yield f"remove {leaving}"
    check_three_voters(world)
    assert not leaving.is_active() and not (leaving.home / "enabled").exists()
    retire([leaving])


def remove_stolen(world):
    lost = a_voter_with_a_spare(world)
    retire([lost])
    yield f"remove {lost} --stolen"
    check_three_voters(world)


def renew_certs(world):
    yield from replacing(world, "renew-certs", "node.pem")


def rotate_certs(world):
    yield from replacing(world, "rotate-certs", "ca.pem")
    for host in world.members():
        assert filecmp.cmp(host.etc / "ca.pem", world.keys / "ca.pem", shallow=False)


def rotate_gossip_key(world):
    yield from replacing(world, "rotate-gossip-key", "gossip.key")
    assert len({host.credentials()["gossip.key"] for host in world.members()}) == 1


def rotate_token_key(world):
    old = world.token()
    yield "rotate-token-key"
    for host in world.members():
        assert (host.answers(old), host.answers(world.token())) == (401, 200)


def backup(world):
    shutil.rmtree(world.work / "backups", ignore_errors=True)
    yield "backup"
    complete = [one for one in world.backups() if one.suffix != ".partial"]
    world.run("./kvs", "verify", "--data-dir", complete[-1]).succeeded()


def restore(world):
    first = world.members()[0]
    if not world.backups():
        first.put("app/value", "saved")
        world.must("backup")
    first.put("app/value", "later")
    yield f"--yes restore {world.backups()[0].relative_to(world.work)}"
    assert [host.get("app/value") for host in world.members()] == ["saved"] * 3
    first.put("strong/restored", "works")


def uninstall(world):
    start_over(world)
    world.must("up")
    yield "--yes uninstall"
    for host in world.members():
        assert not host.is_active()
        assert not any(path.exists() for path in [host.etc, host.data, host.program])


def status(world):
    yield "status"


# These begin or end without a quorum.
WITHOUT_QUORUM = [up_on_bare_hosts, restore, uninstall]
WITH_QUORUM = [
    up_with_a_new_setting_and_binary,
    up_with_an_added_host,
    remove,
    remove_stolen,
    renew_certs,
    rotate_certs,
    rotate_gossip_key,
    rotate_token_key,
    backup,
    status,
]


def play(world, scenario, case=None):
    """Runs a scenario once, and returns the number of calls for each place in the inventory.

    A case is a place, the number of a call to that host, and when the call fails.
    """
    steps = scenario(world)
    command = next(steps)
    members = world.members()
    if scenario in WITH_QUORUM:
        witness = next(host for host in members if host.is_active())
        voters, value = witness.voters(), str(case)
        witness.put("strong/acknowledged", value)
    world.forget_history()

    if case:
        place, call, when = case
        host = members[place]
        ended = world.cluster(command, [(host.address, call, when)])
        # The number of calls can vary, so a run may end before the one that was to fail.
        if ended.calls[host.address] >= call and ended.status == 0:
            skipped = rf"except for .*{host}\b|{host}\b.*cannot be reached"
            assert re.search(skipped, ended.output), "the failed call was not reported"
        # A node that `remove` has taken out of the inventory cannot be named again.
        if scenario is not remove or world.members() == members:
            world.must(command)
    else:
        ended = world.cluster(command)
        ended.succeeded()

    world.check_nothing_was_revived()
    if scenario in WITH_QUORUM:
        witness = world.members()[0]
        world.check_majority_was_kept(voters, witness.voters())
        for host in world.members():
            host.await_value("strong/acknowledged", value)
    next(steps, None)
    return [ended.calls[host.address] for host in members]


@pytest.mark.long
@pytest.mark.parametrize("scenario", WITHOUT_QUORUM + WITH_QUORUM, ids=lambda one: one.__name__)
def test_a_failed_call(world, scenario, record_property):
    if scenario not in [up_on_bare_hosts, uninstall]:
        world.install(4 if scenario in [remove, remove_stolen] else 3)
    cases = [
        (place, call, when)
        for place, count in enumerate(play(world, scenario))
        for call in range(1, count + 1)
        for when in ["before", "after"]
    ]
    share = int(os.environ.get("KVS_TEST_PERCENT", 100)) / 100
    rng = random.Random(f"{os.environ.get('KVS_CHAOS_SEED')} {scenario.__name__}")
    cases = rng.sample(cases, min(math.ceil(share * len(cases)), len(cases)))
    record_property("cases", len(cases))
    for case in cases:
        print(f"=== place, call and moment: {case}")
        play(world, scenario, case)
