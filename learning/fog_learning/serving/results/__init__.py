"""Loads the result of a job, as `foglearn.load` does. Read `result_file.py` first."""
