#!/usr/bin/env python3
"""Plants the bugs in bugs.toml and checks that the tests catch each one. Needs Python 3.11.

All bugs go into one copy of the source, each behind a switch, so kvs is built only once.
Run this through `tests/long.sh mutants`, which sets up the build environment.
"""

import argparse
import functools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import namedtuple
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The switch is a file because tests start their nodes with an empty environment.
SWITCH_FILE = "active-bug"
SWITCH = """
fn planted(bug: &str) -> bool {
    static ACTIVE: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ACTIVE.get_or_init(|| std::fs::read_to_string(%s).unwrap()) == bug
}
"""
Test = namedtuple("Test", "is_ignored suite name")


def plant(sources, name, bug):
    """Replaces an expression in the function of that name, whichever file it is in."""
    # rustfmt aligns a function's closing brace with its first line.
    function = re.compile(rf"^( *)[\w(): ]*\bfn {bug['fn']}\b.*?^\1}}", re.M | re.S)
    expression = re.compile(r"\s*".join(map(re.escape, re.findall(r"\w+|\S", bug["old"]))))
    places = [
        (path, found)
        for path, text in sources.items()
        if f"fn {bug['fn']}" in text
        for body in function.finditer(text)
        for found in expression.finditer(text, *body.span())
    ]
    if len(places) != 1:
        sys.exit(f"{name}: expected `{bug['old']}` once in `fn {bug['fn']}`, found {len(places)}")
    [(path, found)] = places
    switched = f'(if crate::planted("{name}") {{ {bug["new"]} }} else {{ {found[0]} }})'
    sources[path] = sources[path][: found.start()] + switched + sources[path][found.end() :]


@functools.cache
def build():
    """Returns the executable and the working directory of each suite, such as `sim` or `store`."""
    command = ["cargo", "test", "--locked", "--no-run", "--message-format=json-render-diagnostics"]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    return {
        m["target"]["name"].removeprefix("kvs_"): (m["executable"], Path(m["manifest_path"]).parent)
        for m in map(json.loads, done.stdout.splitlines())
        if m.get("executable") and m["profile"]["test"]
    }


@functools.cache
def run(suite, *arguments, bug=""):
    """Runs a suite, with the named bug switched on."""
    Path(SWITCH_FILE).write_text(bug)
    program, home = build()[suite]
    command = [program, *arguments]
    return subprocess.run(command, cwd=home, capture_output=True, text=True, timeout=900)


def list_tests(suite, *arguments):
    return re.findall(r"^(\S+): test$", run(suite, "--list", *arguments).stdout, re.M)


def select(selection):
    """Returns the tests that a bug's `tests` selects, with the ignored ones last."""
    suite, *filters = selection.split()
    if not (names := list_tests(suite, *filters)):
        sys.exit(f"`{selection}` selects no test")
    return sorted(Test(name in list_tests(suite, "--ignored"), suite, name) for name in names)


def find_catcher(bug, tests):
    """Returns the first test that fails with the bug, and a simulation's seed if it has one.

    The test has to pass without the bug.
    """
    for test in tests:
        command = test.suite, "--include-ignored", "--exact", test.name
        if (failed := run(*command, bug=bug)).returncode:
            if (control := run(*command)).returncode:
                sys.exit(f"{control.stdout}`{test.name}` fails even without a bug")
            seed = re.search(r"these seeds violate a promise: \[(\d+)", failed.stdout)
            return test, seed and seed[1]
    return None, None


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check that the bugs still fit")
    parser.add_argument("names", nargs="*", help="the bugs to plant (default: all)")
    arguments = parser.parse_args()
    bugs = tomllib.loads((ROOT / "tests/mutants/bugs.toml").read_text())
    if unknown := set(arguments.names) - set(bugs):
        parser.error(f"not in bugs.toml: {', '.join(unknown)}")
    bugs = {name: bugs[name] for name in arguments.names or bugs}
    sources = {path.relative_to(ROOT): path.read_text() for path in ROOT.glob("src/**/*.rs")}
    for name, bug in bugs.items():
        plant(sources, name, bug)
    if arguments.check:
        print(f"all {len(bugs)} bugs fit the source")
        return

    with tempfile.TemporaryDirectory() as copy:
        ignore = shutil.ignore_patterns(".git", "target")
        shutil.copytree(ROOT, copy, ignore=ignore, dirs_exist_ok=True)
        os.chdir(copy)
        os.environ.update(CARGO_MANIFEST_DIR=copy, RUST_BACKTRACE="0")
        # Property tests play the same cases as in CI, and need not shrink a failure.
        os.environ.update(PROPTEST_RNG_SEED="1", PROPTEST_MAX_SHRINK_ITERS="0")
        # So do the simulations.
        for variable in ["KVS_SIM_FIRST", "KVS_SIM_MINUTES"]:
            os.environ.pop(variable, None)
        switch = Path(copy, SWITCH_FILE)
        for lib in Path().glob("src/*/lib.rs"):
            sources[lib] = "#![allow(warnings)]\n" + sources[lib] + SWITCH % json.dumps(str(switch))
        for path, text in sources.items():
            path.write_text(text)
        selections = {name: select(bug["tests"]) for name, bug in bugs.items()}
        catchers = []
        for name, tests in selections.items():
            test, seed = find_catcher(name, tests)
            if test:
                catchers.append(test)
                where = " (only in CI)" if test.is_ignored else ""
                how = f" with seed {seed}" if seed else ""
                print(f"{name}: caught by {test.name}{how}{where}", flush=True)
            else:
                print(f"{name}: SURVIVED", flush=True)
    quickly = sum(not test.is_ignored for test in catchers)
    print(f"{len(catchers)} of {len(bugs)} bugs caught, {quickly} of them by plain `cargo test`")
    sys.exit(len(catchers) < len(bugs))


main()
