"""The worker process, which runs the tasks of one job on one node.

Read `core.py` first: it is the state machine that makes the decisions. `threads.py` does the I/O for it on a real node.
"""
