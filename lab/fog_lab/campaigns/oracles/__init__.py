"""Test oracles: what must hold of a job after a schedule of faults, one module for each kind of job. Read `base.py` first."""
