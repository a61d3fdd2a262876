"""Opening the result of a job, which `foglearn.load` does. Read `result_file.py` first."""
