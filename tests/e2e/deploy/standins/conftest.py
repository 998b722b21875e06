import shutil
import subprocess

import pytest

pytest.register_assert_rewrite("world")

from rig import binary
from rig.skipping import skip
from world import NETWORK, UNSHARE, World


@pytest.fixture(scope="session")
def program(tmp_path_factory):
    """The binary without its symbols, because the script hashes and copies it."""
    what = "deploy/cluster.sh with stand-ins"
    for tool in ["unshare", "nsenter", "ip", "ss", "curl", "strip"]:
        if not shutil.which(tool):
            skip(what, f"{tool} is not installed")
    probe = [*UNSHARE, "sh", "-ec", f"{NETWORK}; ip link add one type veth peer name two"]
    tried = subprocess.run(probe, capture_output=True, text=True)
    if tried.returncode != 0:
        skip(what, f"cannot create namespaces with a bridge: {tried.stderr.strip()}")
    stripped = tmp_path_factory.mktemp("program") / "kvs"
    subprocess.run(["strip", "-o", stripped, binary()], check=True)
    yield stripped
    stripped.unlink()


@pytest.fixture
def world(program, tmp_path):
    world = World(program, tmp_path)
    yield world
    world.close()


def pytest_terminal_summary(terminalreporter):
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    counts = [n for report in reports for name, n in report.user_properties if name == "cases"]
    if counts:
        terminalreporter.write_line(f"cases of a failing call: {sum(counts)}")
