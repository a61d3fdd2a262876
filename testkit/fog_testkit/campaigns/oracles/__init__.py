"""Test oracles, which check the result of a simulated job that ran under injected faults.

There is one module for each kind of job. Read `base.py` first.
"""
