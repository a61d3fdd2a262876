"""Reads a job file, runs the checks of `features/` on it, and collects all its problems and warnings.

Read `job_reader.py` first.
"""
