"""What a node computes. Read `learner.py` first: it defines the interface for a user's own training code.

`local_loop.py` is the built-in training loop, `backends/` runs a job's ops, and `process/` runs a user's code apart from the worker.
"""
