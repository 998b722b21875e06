"""Lets the tests in the folders below import rig.py."""
