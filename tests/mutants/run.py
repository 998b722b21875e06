#!/usr/bin/env python3
"""Plants the bugs in bugs.toml and checks that the tests catch each one. Needs Python 3.11.

All bugs go into one copy of the source, each behind a switch, so the crate is built only once.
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


def plant(sources, name, bug):
    """Replaces an expression in the function of that name, whichever file it is in."""
    # rustfmt aligns a function's closing brace with its first line.
    function = re.compile(rf"^( *)[\w(): ]*\bfn {bug['fn']}\b.*?^\1}}", re.M | re.S)
    expression = re.compile(r"\s*".join(map(re.escape, re.findall(r"\w+|\S", bug["old"]))))
    places = [
        (path, found)
        for path, text in sources.items()
        for body in function.finditer(text)
        for found in expression.finditer(text, *body.span())
    ]
    if len(places) != 1:
        sys.exit(f"{name}: expected `{bug['old']}` once in `fn {bug['fn']}`, found {len(places)}")
    [(path, found)] = places
    switched = f'(if crate::planted("{name}") {{ {bug["new"]} }} else {{ {found[0]} }})'
    sources[path] = sources[path][: found.start()] + switched + sources[path][found.end() :]


@functools.cache
def build(suite):
    """Builds a suite without optimisation and returns its executable."""
    command = ["cargo", "test", "--locked", "--no-run", "--message-format=json-render-diagnostics"]
    command += [f"--config=profile.dev.package.kvs.{key}=0" for key in ("opt-level", "debug")]
    command += ["--lib"] if suite == "lib" else ["--test", suite]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    messages = map(json.loads, done.stdout.splitlines())
    return next(m["executable"] for m in messages if m.get("executable") and m["profile"]["test"])


def select(selection):
    """Returns the executable and the name of each test that a bug's `tests` selects."""
    suite, *filters = selection.split()
    listed = subprocess.check_output([build(suite), "--list", *filters], text=True)
    tests = re.findall(r"^(\S+): test$", listed, re.M)
    if not tests:
        sys.exit(f"`{selection}` selects no test")
    return [(build(suite), test) for test in tests]


@functools.cache
def run(program, test, bug=""):
    """Runs one test, with the named bug switched on."""
    Path(SWITCH_FILE).write_text(bug)
    return subprocess.run([program, "--exact", test], capture_output=True, text=True, timeout=900)


def find_catcher(bug, tests):
    """Returns the first test that fails with the bug, after checking that it passes without."""
    for program, test in tests:
        if run(program, test, bug).returncode:
            if (control := run(program, test)).returncode:
                sys.exit(f"{control.stdout}`{test}` fails even without a bug")
            return test
    return None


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
        os.environ.update(CARGO_MANIFEST_DIR=copy, KVS_SIM_FIRST="0", RUST_BACKTRACE="0")
        # Property tests play the same cases as in the gate, and need not shrink a failure.
        os.environ.update(PROPTEST_RNG_SEED="1", PROPTEST_MAX_SHRINK_ITERS="0")
        switch = Path(copy, SWITCH_FILE)
        lib = Path("src/README.md")
        sources[lib] = "#![allow(warnings)]\n" + sources[lib] + SWITCH % json.dumps(str(switch))
        for path, text in sources.items():
            path.write_text(text)
        selections = {name: select(bug["tests"]) for name, bug in bugs.items()}
        survivors = 0
        for name, tests in selections.items():
            catcher = find_catcher(name, tests)
            survivors += not catcher
            print(f"{name}: {'caught by ' + catcher if catcher else 'SURVIVED'}", flush=True)
    print(f"{len(bugs) - survivors} of {len(bugs)} bugs caught")
    sys.exit(survivors > 0)


main()
