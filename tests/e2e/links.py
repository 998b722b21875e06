#!/usr/bin/env python3
"""Measures kvs on links that are slow, brief, metered or behind NAT, and prints a table.

Each case runs real nodes in its own network, mount and PID namespaces, so no traffic leaves them
and no process outlives them. Requires iproute2, nftables, and root or a working `unshare -Urn`.

Exit status: 0 passed, 1 fell short or failed, 2 usage error, 3 missing prerequisite.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.dont_write_bytecode = True  # keeps the source tree clean

from links.cases import CASES, Row
from links.network import Internet, Unavailable
from links.nodes import Cluster, Failure

JOBS = 14  # most cases only wait
STAGGER = 1.5  # seconds between starts, so that booting nodes do not distort other cases' times
TAIL = 12  # lines of each log
MISSED = ("SHORT", "FAILED")


def unshared(*arguments):
    """Runs this script again in new namespaces. Returns its exit status, output and errors."""
    command = ["unshare"] + (["--user", "--map-root-user"] if os.geteuid() else [])
    command += ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    # The child exits when this pipe closes, which also happens if this process is killed.
    reading, writing = os.pipe()
    with open(reading), open(writing, "w"):
        command += [sys.executable, __file__, "--inside", *arguments]
        ended = subprocess.run(command, stdin=reading, capture_output=True, text=True)
    return ended.returncode, ended.stdout, ended.stderr.strip()


def inside(name=None, binary=None, home=None):
    """Runs a case and prints its rows as JSON. Without a case, only tries the kernel's features."""
    # As the first process of its PID namespace, this one takes all nodes with it when it exits.
    threading.Thread(target=lambda: (os.read(0, 1), os._exit(1)), daemon=True).start()
    if name is None:
        host = Internet().host(nat=True, kbit=128)
        host.cut()
        host.traffic()
        return
    try:
        cluster = Cluster(binary, Path(home))
        for row in CASES[name].run(cluster):
            print(json.dumps(row), flush=True)
        cluster.check_running()
    except Unavailable as reason:
        print(json.dumps(Row(str(reason), "", "", "skipped")))
    except Failure as failure:
        sys.exit(str(failure))


def missing():
    """Returns the reason why the cases cannot run here, if there is one."""
    for tool in ["unshare", "mount", "ip", "tc", "nft"]:
        if not shutil.which(tool):
            return f"{tool} is missing"
    status, _, errors = unshared()
    if status:
        return f"namespaces, NAT or traffic shaping do not work here: {last_line(errors)}"


def last_line(text):
    return text.rpartition("\n")[2]


def skip(what, reason):
    """Does the same as `skip` in tests/e2e/skip.sh."""
    print(f"SKIPPED {what}: {reason}")
    with open(os.environ.get("KVS_TEST_SKIPPED", os.devnull), "a") as summary:
        print(f"{what}: {reason}", file=summary)


def run_case(name, binary, keep):
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as home:
        status, output, errors = unshared(name, binary, home)
        rows = [Row(*json.loads(line)) for line in output.splitlines()]
        logs = sorted(Path(home).glob("*.log"))
        if status:
            rows.append(Row(last_line(errors)[:90], "", "", "FAILED"))
        verdicts = ", ".join(f"{row.measured} {row.verdict}".strip() for row in rows)
        report = [f"links: {name} took {time.monotonic() - began:.0f} s: {verdicts}"]
        if any(row.verdict in MISSED for row in rows):
            report.append(errors)
            for log in logs:
                report += [f"--- {name}/{log.name}", *log.read_text().splitlines()[-TAIL:]]
        if keep:
            (keep / name).mkdir(parents=True, exist_ok=True)
            for log in logs:
                shutil.copy(log, keep / name)
    sys.stderr.write("\n".join(report) + "\n")
    for row in rows:
        if row.verdict == "skipped":
            skip(f"links {name}", row.what)
    return rows


def run_cases(names, binary, jobs, keep):
    """Runs the longest cases first, and at the end those that need the machine to themselves."""
    shared = [name for name in names if not CASES[name].alone]
    running = {}
    with ThreadPoolExecutor(jobs) as pool:
        for name in sorted(shared, key=lambda name: -CASES[name].seconds):
            running[name] = pool.submit(run_case, name, binary, keep)
            time.sleep(STAGGER)
    return {
        name: running[name].result() if name in running else run_case(name, binary, keep)
        for name in names
    }


def print_table(results):
    lines = [("case", "", "measured", "must reach", "")]
    lines += [(name, *row) for name, rows in results.items() for row in rows]
    widths = [max(map(len, column)) for column in zip(*lines)]
    print()
    for line in lines:
        print("  ".join(map(str.ljust, line, widths)).rstrip())


def main():
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="cases:\n" + "\n".join(f"  {name}" for name in CASES),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("binary", metavar="BINARY", nargs="?", help="the kvs binary")
    add("cases", metavar="CASE", nargs="*", help="a name, or its first words (all but ci, fast, nats, old)")
    add("--jobs", metavar="N", type=int, default=JOBS, help=f"cases to run at once ({JOBS})")
    add("--keep", metavar="DIR", type=Path, help="copy the nodes' logs to DIR/CASE")
    add("--check", action="store_true", help="only check the prerequisites")
    options = parser.parse_intermixed_args()
    if not options.check and not (options.binary and os.access(options.binary, os.X_OK)):
        parser.error("BINARY must be an executable file")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    usual = [name for name in CASES if not name.startswith(("ci-", "fast-", "nats-", "old-"))]
    names = [] if options.cases else usual
    for word in options.cases:
        found = [word] if word in CASES else [n for n in CASES if n.startswith(f"{word}-")]
        if not found:
            parser.error(f"unknown case {word}; see --help")
        names += [name for name in found if name not in names]

    os.environ["PATH"] += ":/usr/sbin:/sbin"
    reason = missing()
    if reason:
        skip("links", reason)
        return 3
    if options.check:
        return 0
    results = run_cases(names, os.path.abspath(options.binary), options.jobs, options.keep)
    print_table(results)
    return int(any(row.verdict in MISSED for rows in results.values() for row in rows))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--inside"]:
        inside(*sys.argv[2:])
    else:
        sys.exit(main())
