#!/usr/bin/env python3
"""Runs the checks of a release that have not passed on the present code, and prints all results.

Call it as `tests/long.sh release`. tests/long.txt describes the checks.

Exit status: 0 every check that can run here has passed, 1 one has not, 2 usage error.
"""

import argparse
import fcntl
import json
import os
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RESULTS = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "release-checks"
CANDIDATE = RESULTS / "kvs"
PRODUCT = [".cargo", "Cargo.lock", "Cargo.toml", "deploy", "src"]
NOT_PRODUCT = ["*.md", "deploy/docs", "src/*/tests/*", "src/*/tests.rs"]
# How many checks of each lane run at once.
LANES = {"computes": 2, "waits": 3, "quiet": 1, "alone": 1}
CANNOT_RUN = "cannot run here"
ROW = re.compile(
    r"^(?P<name>[a-z]+) +(?P<lane>\S+) +(?:weekly|by-hand) +(?P<minutes>\d+)"
    r"(?P<sizes>[^|\n]*)(?P<command>.*)\n(?P<text>(?: .*\n)*)",
    re.M,
)

is_interrupted = threading.Event()


def stop(message):
    print(f"long.sh: {message}", file=sys.stderr)
    sys.exit(2)


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True)


def differs(commit, paths):
    """A commit that this clone lacks differs too."""
    return bool(paths) and git("diff", "--quiet", commit, "--", *paths).returncode != 0


@dataclass
class Suite:
    name: str
    lane: str
    minutes: int
    sizes: dict
    # Its own tests, and after a `!` the parts of the product that cannot affect it.
    paths: list
    # How tests/long.sh runs it.
    recipe: str

    def is_current(self, result):
        """Whether nothing has changed that could affect the result."""
        own = [path for path in self.paths if not path.startswith("!")]
        ignored = NOT_PRODUCT + [path[1:] for path in self.paths if path.startswith("!")]
        product = PRODUCT + [f":!{path}" for path in ignored]
        has_changed = any(differs(result["commit"], paths) for paths in [own, product])
        return result["recipe"] == self.recipe and not has_changed

    def result(self):
        path = RESULTS / f"{self.name}.json"
        return json.loads(path.read_text()) if path.exists() else None

    def verdict(self):
        """What its last run is worth now."""
        if not (result := self.result()):
            return "not run"
        if result["outcome"] != "passed":
            return result["outcome"]
        if not self.is_current(result):
            return "passed on other code"
        if any(result["sizes"].get(name, 0) < size for name, size in self.sizes.items()):
            return "passed at a smaller size"
        return "passed"

    def save(self, result):
        draft = RESULTS / f"{self.name}.new"
        draft.write_text(json.dumps(result))
        draft.replace(RESULTS / f"{self.name}.json")

    def run(self, lock):
        """Records the result, and returns whether it has passed."""
        if is_interrupted.is_set():
            return False
        log, skipped = (RESULTS / f"{self.name}.{suffix}" for suffix in ["log", "skipped"])
        commit = git("rev-parse", "--short", "HEAD").stdout.strip()
        result = {"commit": commit, "recipe": self.recipe, "sizes": self.sizes, "seconds": 0}
        self.save(result | {"outcome": "unfinished"})
        skipped.write_text("")
        environment = os.environ | {"KVS_TEST_SKIPPED": str(skipped)}
        if self.lane in ["waits", "quiet", "alone"]:
            environment["KVS_TEST_BIN"] = str(CANDIDATE)
        print(f"{self.name}: running; the log is {log}\n", end="", flush=True)
        began = time.monotonic()
        with log.open("w") as output:
            # A check that outlives this script keeps the lock.
            status = subprocess.run(
                ["tests/long.sh", self.name],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[lock.fileno()],
            ).returncode
        if is_interrupted.is_set():
            return False
        # A suite whose tests all lack a prerequisite would otherwise pass.
        passed = "incomplete" if skipped.read_text() else "passed"
        outcome = {0: passed, 3: CANNOT_RUN}.get(status, "FAILED")
        # The edit might be undone before anyone asks for the verdict.
        if outcome == "passed" and not self.is_current(result):
            outcome = "changed while it ran"
        seconds = round(time.monotonic() - began)
        self.save(result | {"outcome": outcome, "seconds": seconds})
        print(f"{self.name}: {outcome} after {seconds} s\n", end="", flush=True)
        return outcome == "passed"


def size_of(name, default):
    size = os.environ.get(name) or default
    if not re.fullmatch("[1-9][0-9]*", size):
        stop(f'{name} must be a whole number, not "{size}"')
    return int(size)


def read_suites():
    table, script = ((ROOT / "tests" / name).read_text() for name in ["long.txt", "long.sh"])
    groups = dict(re.findall(r"^ +(@\w+) = (.*)", table, re.M))

    def expand(text):
        return [
            it
            for word in text.split()
            for it in (expand(groups[word]) if word[0] == "@" else [word])
        ]

    for row in ROW.finditer(table):
        function = re.search(rf"^run_{row['name']}\(\) {{(.*}}$|(?s:.*?)^}})", script, re.M)
        defaults = (size.split("=") for size in row["sizes"].split())
        yield Suite(
            name=row["name"],
            lane=row["lane"],
            minutes=int(row["minutes"]),
            sizes={name: size_of(name, default) for name, default in defaults},
            paths=expand(" ".join(re.findall(r"^ +Paths: (.*)", row["text"], re.M))),
            recipe=row["command"] or function[0],
        )


def in_lane(checks, lane):
    """Returns the longest first, so that the lane's places fall idle at about the same time."""
    return sorted((it for it in checks if it.lane == lane), key=lambda it: -it.minutes)


def needs_candidate(checks, candidate):
    is_wanted = any(it.lane != "computes" for it in checks)
    return is_wanted and not (candidate.verdict() == "passed" and CANDIDATE.exists())


def estimate_minutes(checks, candidate):
    """Checks that compute get little done until the quiet checks leave them the cores."""
    places = [0] * LANES["waits"]
    for check in in_lane(checks, "waits"):
        places[places.index(min(places))] += check.minutes
    build = candidate.minutes if needs_candidate(checks, candidate) else 0
    total = {lane: sum(it.minutes for it in in_lane(checks, lane)) for lane in LANES}
    return build + max(places) + max(total["computes"], total["quiet"]) + total["alone"]


def run_checks(checks, suites):
    if git("status", "--porcelain").stdout:
        stop("commit your changes first, so that each result can name its commit")
    RESULTS.mkdir(parents=True, exist_ok=True)
    lock = (RESULTS / "lock").open("w")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        stop(f"checks are still running; wait for them, or end them with: fuser -k {lock.name}")
    pools = {lane: ThreadPoolExecutor(places) for lane, places in LANES.items()}

    def start(lane):
        return [pools[lane].submit(it.run, lock) for it in in_lane(checks, lane)]

    def finish(runs):
        for run in runs:
            run.result()

    # If this fails, so do the checks that need them.
    if any("build_previous" in it.recipe for it in checks):
        suites["releases"].run(lock)
    began = time.monotonic()
    # Cargo runs one build at a time, so a check that builds its tests would hold up the others.
    if not suites["tests"].run(lock):
        return
    computing = start("computes")
    candidate = suites["candidate"]
    if not needs_candidate(checks, candidate) or candidate.run(lock):
        finish(start("waits"))
        finish(start("quiet"))
        finish(computing)
        finish(start("alone"))
    finish(computing)
    minutes = (time.monotonic() - began) / 60
    print(f"\nThis run took {minutes:.0f} minutes, without the builds of earlier releases.")


def print_results(checks, candidate):
    print("\n| Check | Result | Commit | Seconds | Size |\n|---|---|---|--:|---|")
    for check in checks:
        last = check.result() or {"commit": "", "seconds": "", "sizes": {}}
        sizes = " ".join(f"{name}={size}" for name, size in last["sizes"].items())
        cells = [check.name, check.verdict(), last["commit"], last["seconds"], sizes]
        print("|", " | ".join(map(str, cells)), "|")
    print()
    for check in checks:
        if check.verdict() in ["incomplete", CANNOT_RUN]:
            for line in (RESULTS / f"{check.name}.skipped").read_text().splitlines():
                print(f"SKIPPED in {check.name}: {line}")
    if missing := [it for it in checks if it.verdict() not in ["passed", CANNOT_RUN]]:
        minutes = estimate_minutes(missing, candidate)
        print(f"Missing checks: {len(missing)}. They take about {minutes} minutes on two cores.")


def main():
    parser = argparse.ArgumentParser("tests/long.sh release", description=__doc__.splitlines()[0])
    parser.add_argument("--status", action="store_true", help="run nothing")
    parser.add_argument(
        "names", nargs="*", metavar="CHECK", help="run these, even if they have passed"
    )
    arguments = parser.parse_args()
    if os.environ.get("KVS_TEST_BIN"):
        stop("a release tests its own build; unset KVS_TEST_BIN")
    suites = {suite.name: suite for suite in read_suites()}
    checks = {name: suite for name, suite in suites.items() if suite.lane in LANES}
    for name in arguments.names:
        if name not in checks:
            stop(f"{name} is not one of the checks: {' '.join(checks)}")
    wanted = [checks[name] for name in dict.fromkeys(arguments.names or checks)]
    due = [it for it in wanted if arguments.names or it.verdict() != "passed"]
    if due and not arguments.status:
        run_checks(due, suites)
    print_results(checks.values(), suites["candidate"])
    return any(it.verdict() not in ["passed", CANNOT_RUN] for it in wanted)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        # Some tools catch Ctrl-C and fail, after which the next check would start.
        is_interrupted.set()
        sys.exit(130)
