"""The networks, nodes and cases of tests/e2e/links.py."""
