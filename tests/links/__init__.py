"""The networks, nodes and cases of tests/links.py."""
