"""Loads the trained model that a job has produced (its result), for `foglearn.load`. Read `result_file.py` first."""
