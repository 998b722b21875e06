#!/usr/bin/env python3
"""Measures the gets of Python's asyncio client beside bare aiohttp, with 64 tasks and a token.

    KVS_TEST_BIN=target/release/kvs tests/bench/python_client.py [PACKAGE_DIR ...]

Each PACKAGE_DIR, such as src/clients/python of an earlier release, is measured in the same run.
Requires aiohttp and urllib3.
"""

import asyncio
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
TASKS, KEYS, ROUNDS, SECONDS = 64, 1000, 5, 3


async def rate(get):
    async def work(first):
        count = 0
        while time.monotonic() < end:
            assert await get(f"bench/{(first + count) % KEYS}") == "x" * 100
            count += 1
        return count

    end = time.monotonic() + SECONDS
    return sum(await asyncio.gather(*map(work, range(TASKS)))) / SECONDS


async def measure(package):
    if package != "aiohttp":
        sys.path.insert(0, package)
        import kvs_client

        return await rate(kvs_client.AsyncClient().get)
    import aiohttp

    headers = {"Authorization": f"Bearer {os.environ['KVS_TOKEN']}"}
    async with aiohttp.ClientSession(os.environ["KVS_URL"], headers=headers) as session:

        async def get(key):
            async with session.get(f"/kv/{key}") as response:
                return await response.text()

        return await rate(get)


def compare(packages):
    sys.path.insert(0, str(TESTS / "e2e"))
    from rig import Cluster

    rates = {package: [] for package in packages}
    with Cluster("n1", tokens=True) as cluster:
        [node] = cluster.start()
        for number in range(KEYS):
            node.put(f"/kv/bench/{number}", "x" * 100)
        variables = {**os.environ, "KVS_URL": node.url, "KVS_TOKEN": cluster.token("read:bench")}
        for package in packages * ROUNDS:
            command = [sys.executable, "-B", __file__, "--measure", package]
            rates[package].append(float(subprocess.check_output(command, env=variables)))
    print("| Client | Gets a second | This client / that one |\n|---|--:|--:|")
    for package, theirs in rates.items():
        ratio = statistics.median(a / b for a, b in zip(rates[packages[0]], theirs))
        print(f"| {package} | {statistics.median(theirs):,.0f} | {ratio:.2f} |")


if sys.argv[1:2] == ["--measure"]:
    print(asyncio.run(measure(sys.argv[2])))
else:
    compare([os.path.relpath(TESTS.parent / "src/clients/python"), "aiohttp", *sys.argv[1:]])
