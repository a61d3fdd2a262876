"""Protocols by which training rows leave their node, with its consent.

Rows are either moved to nodes that process them more cheaply (`movement/`) or shared with all nodes (`sharing/`). Read
`movement/row_queue.py` or `sharing/keeper.py` first.
"""
