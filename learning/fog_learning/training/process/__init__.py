"""The child process in which a worker runs a user's training code (a Learner) or aggregation code (a Strategy).

Read `parent.py`, the worker's end, and then `child.py`.
"""
