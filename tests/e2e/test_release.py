"""Runs tests/release.py in a small repository, whose checks only note when they run."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TABLE = """\
  @simulation = tests/sim !src/ui

sim        computes  weekly   4  MINUTES=2 | play sim
    Paths: @simulation
page       waits     weekly   5
    Paths: tests/page deploy/docs/PAGE.md
hosts      waits     by-hand  3
links      quiet     weekly   7
fast       alone     weekly   1 | run_links fast
candidate  -         by-hand  20
tests      -         by-hand  1
releases   -         by-hand  1
"""
SCRIPT = """\
#!/usr/bin/env bash
run_page() { :; }
run_hosts() {
    :
}
run_links() { :; }
run_candidate() { touch "$CARGO_TARGET_DIR/release-checks/kvs"; }
run_tests() { :; }
run_releases() { :; }
echo "+$1" >>"$EVENTS"
trap 'echo "-$1" >>"$EVENTS"' EXIT
if [[ $1 == candidate ]]; then run_candidate; fi
also=ALSO_$1
eval "${!also:-}"
"""
FILES = ["src/ui/a.js", "src/a.rs", "src/a/tests/a.rs", "src/A.md", "deploy/docs/PAGE.md"]
FILES += ["tests/sim/a.rs", "tests/page/a.py"]
CHECKS = {"sim", "page", "hosts", "links", "fast"}


class Repository:
    def __init__(self, home):
        self.root, self.log = home / "clone", home / "events"
        self.environment = {"PATH": os.environ["PATH"], "EVENTS": str(self.log)}
        self.environment["CARGO_TARGET_DIR"] = str(home / "target")
        files = dict.fromkeys(FILES, "") | {"tests/long.txt": TABLE, "tests/long.sh": SCRIPT}
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)
        (self.root / "tests/long.sh").chmod(0o755)
        shutil.copy(ROOT / "tests/release.py", self.root / "tests")
        self.git("init")
        self.commit()

    def git(self, *arguments):
        author = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
        subprocess.run(
            ["git", *author, *arguments], cwd=self.root, env=self.environment, check=True
        )

    def commit(self):
        self.git("add", "--all")
        self.git("commit", "--message=change")

    def edit(self, name, old="", new="changed"):
        path = self.root / name
        path.write_text(path.read_text().replace(old, new))

    def release(self, *arguments, **variables):
        """Returns the exit status, and keeps the output, the verdicts and what has run."""
        self.log.write_text("")
        command = [self.root / "tests/release.py", *arguments]
        environment = self.environment | variables
        ended = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=120
        )
        self.output, self.events = ended.stdout + ended.stderr, self.log.read_text().split()
        self.verdicts = dict(re.findall(r"^\| ([a-z]+) \| (.*?) \|", self.output, re.M))
        self.ran = {event[1:] for event in self.events} - {"tests", "releases"}
        return ended.returncode


@pytest.fixture
def clone(tmp_path):
    return Repository(tmp_path)


@pytest.mark.parametrize(
    ("change", "voided"),
    [
        (["src/a.rs"], CHECKS | {"candidate"}),
        (["src/ui/a.js"], CHECKS - {"sim"} | {"candidate"}),
        (["src/a/tests/a.rs"], set()),
        (["src/A.md"], set()),
        (["tests/sim/a.rs"], {"sim"}),
        (["deploy/docs/PAGE.md"], {"page"}),
        (["tests/long.sh", "    :", "    true"], {"hosts"}),
        (["tests/long.txt", "play sim", "play more"], {"sim"}),
        (["tests/long.txt", "MINUTES=2", "MINUTES=3"], {"sim"}),
        (["tests/long.txt", "MINUTES=2", "MINUTES=1"], set()),
    ],
)
def test_a_change_voids_only_the_checks_that_it_can_affect(clone, change, voided):
    assert (clone.release(), clone.ran) == (0, CHECKS | {"candidate"})
    clone.edit(*change)
    assert clone.release("--status") == bool(voided)
    clone.commit()
    assert (clone.release(), clone.ran) == (0, voided)


def test_checks_that_wait_overlap_and_the_others_get_a_quiet_machine(clone):
    awaits = 'timeout 60 sh -c "until grep -q +{} $EVENTS; do sleep 0.1; done"'.format
    others = {"ALSO_page": awaits("hosts"), "ALSO_hosts": awaits("page")}
    assert clone.release(ALSO_sim=awaits("links") + "; sleep 1", **others) == 0
    at = clone.events.index
    assert at("+sim") < at("-page") and at("-candidate") < at("+page")
    assert max(at("-page"), at("-hosts")) < at("+links")
    assert clone.events[-2:] == ["+fast", "-fast"]


def test_the_checks_of_real_nodes_get_the_candidate_and_its_build_does_not(clone):
    given = {f"ALSO_{name}": 'test -f "$KVS_TEST_BIN"' for name in CHECKS - {"sim"}}
    lacking = {f"ALSO_{name}": 'test -z "$KVS_TEST_BIN"' for name in ["sim", "candidate"]}
    assert clone.release(**given, **lacking) == 0


def test_only_a_whole_run_passes(clone):
    skip = 'echo "too few seeds" >>$KVS_TEST_SKIPPED'
    assert clone.release(ALSO_sim=skip, ALSO_page="false", ALSO_links="echo x >src/a.rs") == 1
    clone.git("checkout", ".")
    assert clone.release("--status") == 1
    assert [clone.verdicts[name] for name in ["sim", "page", "hosts", "links"]] == [
        "incomplete",
        "FAILED",
        "passed",
        "changed while it ran",
    ]
    assert "SKIPPED in sim: too few seeds" in clone.output
    assert (clone.release(), clone.ran) == (0, {"sim", "page", "links", "fast"})


def test_a_failed_build_passes_no_check_of_an_older_one(clone):
    clone.release()
    clone.edit("src/a.rs")
    clone.commit()
    assert (clone.release(ALSO_candidate="false"), clone.ran) == (1, {"candidate", "sim"})


def test_a_check_that_cannot_run_says_so_and_takes_no_time(clone):
    assert clone.release("--status") == 1
    assert "about 33 minutes" in clone.output
    assert clone.release(ALSO_hosts='echo "no cgroups" >>$KVS_TEST_SKIPPED; exit 3') == 0
    assert clone.verdicts["hosts"] == "cannot run here"
    assert "no cgroups" in clone.output and "Missing" not in clone.output
    clone.release("--status", MINUTES="3")
    assert "about 4 minutes" in clone.output


def test_mistakes_run_nothing(clone):
    assert clone.release("nothing") == clone.release(MINUTES="1.5") == 2
    clone.edit("src/a.rs")
    assert (clone.release(), clone.events) == (2, [])


def test_every_path_of_the_real_checks_exists():
    table = (ROOT / "tests/long.txt").read_text()
    words = " ".join(re.findall(r"^ +(?:Paths:|@\w+ =) (.*)", table, re.M)).split()
    assert len(words) > 50
    for word in words:
        assert f"{word} = " in table or any(ROOT.glob(word.lstrip("!"))), word
