"""The training and evaluation that a node runs. Read `learner.py` first: it defines the interface for a user's code.

`local_loop.py` is the built-in training loop, `backends/` runs a job's ops, and `process/` runs a user's code in a
process separate from the worker.
"""
