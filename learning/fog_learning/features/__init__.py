"""The checks of a job file that need its method or its model. `fog_learning.validation.job_reader` calls them. Read `startable.py` first."""
