"""Experiments with slow nodes: asynchronous rounds, client sampling and the number of local steps.

Read `fedbuff.py` first.
"""
