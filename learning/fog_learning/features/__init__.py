"""The validation of job files, with one module for each optional feature that a job can ask for, such as compression:
its checks, its conflicts with other features, and its warnings.

Read `table.py` first, which lists the features, then `feature.py`. The type of a feature's section of the job file is
in `job/`, because `JobFile` needs it.
"""
