"""Does for pytest what tests/e2e/skip.sh does for the scripts."""

import os

import pytest


def skip(what, why):
    """Skips a test that cannot begin, and records it for CI's summary."""
    with open(os.environ.get("KVS_TEST_SKIPPED", os.devnull), "a") as skipped:
        print(f"{what}: {why}", file=skipped)
    pytest.skip(f"{what}: {why}")
