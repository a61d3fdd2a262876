"""The checks of a job file that need its method or its model. `fog_learning.core.job_reader` calls them. Read `startable.py` first."""
