"""Lets the tests in the folders below import tests/e2e/rig."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
