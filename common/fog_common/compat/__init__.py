"""The version of foglearn, the versions of its stored formats, and what Python 3.10 lacks.

Read `formats.py` first.
"""
