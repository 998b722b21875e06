"""Starts real kvs nodes for the tests that need Python: browsers, foreign programs and shaped links.

`nodes` runs the processes. `loopback` puts them all on this machine's loopback interface, and
tests/e2e/links gives each a host of its own.
"""

from .loopback import DETECTING_FAILURES, Cluster, Uplink, binary, free_port
from .nodes import ENVIRONMENT, PATIENCE, eventually, request
