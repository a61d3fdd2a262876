"""The types of the job file, the YAML file in which a user describes a training or serving job.

Read `sections.py` first. The checks between keys are in `features/`, and `validation/` reads a file.
"""
