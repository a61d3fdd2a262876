"""Compatibility with earlier releases: old names, the versions of stored formats, and Python 3.10.

Read `aliases.py` first.
"""
