"""Test oracles, which check a job after a schedule of faults. There is one module for each kind of job.

Read `base.py` first.
"""
