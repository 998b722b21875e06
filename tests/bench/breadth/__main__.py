"""Times every feature through each interface that offers it, and prints the ratios of their CPU
times to those of their yardsticks, the worst first. tests/bench/README.md describes the method.

Requires etcd, curl, what tests/e2e/programs requires, and examples/driver next to the binary.
Exit status: 0 if every result was right, even if a target was missed, and otherwise 1.
"""

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from functools import cache
from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True  # keeps the source tree clean
sys.path += [str(TESTS / folder) for folder in ["bench", "e2e", "e2e/programs"]]

# ruff: noqa: E402
from common import row, table
from projects import Project
from rig import ENVIRONMENT

import bulk
import conflicts
import files
import logs
import past
import single
import streams
import strong
from measure import Result, run_case

MODULES = [single, bulk, streams, past, files, logs, conflicts, strong]
CASES = {case.name: case for module in MODULES for case in module.CASES}


def print_results(results: list[Result]) -> None:
    table("Case", "Work", "Through", "Input", "Yardstick", "CPU, ms", "Its, ms", "Ratio", "Target")
    for it in sorted(results, key=lambda it: -it.ratio):
        ratio = f"**{it.ratio:.1f}**" if it.ratio > it.row.target else f"{it.ratio:.1f}"
        times = (f"{seconds * 1000:.1f}" for seconds in [it.seconds, it.yardstick_seconds])
        work, yardstick = it.row.work, it.row.yardstick
        names = [it.case, work.name, work.via.name, it.input]
        row(*names, f"{yardstick.name}, {yardstick.via.name}", *times, ratio, it.row.target)
    missed = sum(it.ratio > it.row.target for it in results)
    print(f"\n{missed} of {len(results)} ratios miss their target.")


def main() -> None:
    parser = argparse.ArgumentParser(
        "breadth", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("binary", metavar="BIN", type=os.path.abspath, help="the kvs binary")
    add("cases", metavar="CASE", nargs="*", default=[*CASES], help=f"of {', '.join(CASES)} (all)")
    add("--seed", type=int, default=random.getrandbits(32), help="of the inputs (a fresh one)")
    add("--size", choices=["small", "large"], help="measure only this input")
    add("--through", metavar="NAME", action="append", help="measure only this interface, as HTTP")
    options = parser.parse_intermixed_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"there is no case {min(unknown)}; the cases are {', '.join(CASES)}")

    os.environ["KVS_TEST_BIN"] = options.binary
    ENVIRONMENT.update(PIP_QUIET="1", npm_config_loglevel="silent")
    subprocess.run([options.binary, "--version"], check=True)
    print(f"To repeat these inputs, pass --seed {options.seed}", flush=True)
    results: list[Result] = []
    failures: list[str] = []
    with tempfile.TemporaryDirectory() as home:
        projects = cache(lambda language: Project(language, Path(tempfile.mkdtemp(dir=home))))
        for case in map(CASES.__getitem__, options.cases):
            began = time.monotonic()
            for name, size in zip(["small", "large"], case.sizes, strict=True):
                if options.size in (None, name):
                    for it in run_case(case, size, options.seed, projects, options.through):
                        results.append(it) if isinstance(it, Result) else failures.append(it)
            print(f"{case.name} took {time.monotonic() - began:.0f} s", flush=True)
    print_results(results)
    sys.exit("\n".join(f"FAILED: {failure}" for failure in failures) or None)


main()
