"""Lets the tests in the folders below import tests/e2e/rig, and mark themselves as long."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))


def pytest_configure(config):
    config.addinivalue_line("markers", "long: CI leaves this test to tests/long.sh")
