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


def functions(sources, name):
    """Yields the path and the match of each function of that name."""
    # rustfmt aligns a function's closing brace with its first line.
    function = re.compile(rf"^( *)[\w(): ]*\bfn {name}\b.*?^\1}}", re.M | re.S)
    for path, text in sources.items():
        if f"fn {name}" in text:
            yield from ((path, body) for body in function.finditer(text))


def places(sources, bug):
    """Returns the path, the function and the match wherever a bug's expression is."""
    expression = re.compile(r"\s*".join(map(re.escape, re.findall(r"\w+|\S", bug["old"]))))
    return [
        (path, body[0], found)
        for path, body in functions(sources, bug["fn"])
        for found in expression.finditer(sources[path], *body.span())
    ]


def plant(sources, name, bug):
    """Replaces an expression in the function of that name, whichever file it is in."""
    if len(matches := places(sources, bug)) != 1:
        sys.exit(f"{name}: expected `{bug['old']}` once in `fn {bug['fn']}`, found {len(matches)}")
    [(path, _, found)] = matches
    switched = f'(if crate::planted("{name}") {{ {bug["new"]} }} else {{ {found[0]} }})'
    sources[path] = sources[path][: found.start()] + switched + sources[path][found.end() :]


def read(root, pattern):
    return {path.relative_to(root): path.read_text() for path in sorted(root.glob(pattern))}


def test_sources(root, selection):
    """Returns the files of the tests that a bug's `tests` selects."""
    suite, *filters = selection.split()
    home = next(it for it in [root / "tests" / suite, root / "src" / suite] if it.is_dir())
    files = read(home, "**/*.rs")
    # The simulator and the fuzzer have their checks outside the tests' own files.
    if suite in ["sim", "fuzz"]:
        return list(files.values())

    def is_selected(path, text):
        module = "::".join(part for part in path.with_suffix("").parts if part != "mod")
        names = re.findall(r"test(?:\(.*\))?\]\s+(?:#.*\s+)*(?:async )?fn (\w+)", text)
        paths = [f"{module}::{inner}{name}" for name in names for inner in ["", "tests::"]]
        return any(part in path for part in filters for path in paths)

    # Tests that a macro makes have no such name.
    return [text for path, text in files.items() if is_selected(path, text)] or list(files.values())


def fingerprints(root):
    """Returns each bug's entry, its function and its tests."""
    bugs = tomllib.loads((root / "tests/mutants/bugs.toml").read_text())
    sources, tests = read(root, "src/**/*.rs"), functools.cache(lambda it: test_sources(root, it))
    return {
        name: (bug, [body for _, body, _ in places(sources, bug)], tests(bug["tests"]))
        for name, bug in bugs.items()
    }


def changed_since(commit):
    """Returns the names of the bugs whose fingerprint was different in that commit."""
    with tempfile.TemporaryDirectory() as old:
        archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
        if archive.returncode:
            sys.exit(f"this clone lacks the commit {commit}; run: git fetch --unshallow")
        subprocess.run(["tar", "-C", old, "-x"], input=archive.stdout, check=True)
        before = fingerprints(Path(old))
    return [name for name, now in fingerprints(ROOT).items() if before.get(name) != now]


@functools.cache
def build(target):
    """Returns the executable and the working directory of each suite, such as `sim` or `store`."""
    command = ["cargo", "test", "--locked", "--no-run", "--message-format=json-render-diagnostics"]
    # Most bugs are caught by a short script, which would not repay an optimised simulator.
    command += [target, f"--manifest-path={Path.cwd()}/Cargo.toml"]
    # With the copy's own configuration, cargo would compile RocksDB again.
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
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
    program, home = build(f"--test={suite}" if Path("tests", suite).is_dir() else "--lib")[suite]
    command = [program, *arguments]
    # During the build, this variable would make cargo compile some dependencies again.
    env = os.environ | {"CARGO_MANIFEST_DIR": os.getcwd()}
    return subprocess.run(command, cwd=home, env=env, capture_output=True, text=True, timeout=900)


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
    parser.add_argument("--since", help="only the bugs whose function or tests differ from a commit")
    parser.add_argument("names", nargs="*", help="the bugs to plant (default: all)")
    arguments = parser.parse_args()
    bugs = tomllib.loads((ROOT / "tests/mutants/bugs.toml").read_text())
    if unknown := set(arguments.names) - set(bugs):
        parser.error(f"not in bugs.toml: {', '.join(unknown)}")
    bugs = {name: bugs[name] for name in arguments.names or bugs}
    if arguments.since:
        changed = changed_since(arguments.since)
        print(f"{len(changed)} bugs have changed since {arguments.since}", flush=True)
        bugs = {name: bug for name, bug in bugs.items() if name in changed}
    sources = read(ROOT, "src/**/*.rs")
    for name, bug in bugs.items():
        plant(sources, name, bug)
    if arguments.check:
        print(f"all {len(bugs)} bugs fit the source")
        return

    with tempfile.TemporaryDirectory() as copy:
        ignore = shutil.ignore_patterns(".git", "target")
        shutil.copytree(ROOT, copy, ignore=ignore, dirs_exist_ok=True)
        os.chdir(copy)
        os.environ.update(CARGO_INCREMENTAL="0", RUST_BACKTRACE="0")
        # Property tests play the same cases as in CI, and need not shrink a failure.
        os.environ.update(PROPTEST_RNG_SEED="1", PROPTEST_MAX_SHRINK_ITERS="0")
        # So do the simulations.
        for variable in [it for it in os.environ if re.match("KVS_(SIM|CHAOS)_", it)]:
            del os.environ[variable]
        # The tests must start the nodes that have the bugs.
        os.environ.pop("KVS_TEST_BIN", None)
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
