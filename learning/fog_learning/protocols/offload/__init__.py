"""Training rows that leave their node with its consent: moved to cheaper nodes (`movement/`) or shared (`sharing/`).

Read `movement/row_queue.py` or `sharing/keeper.py` first.
"""
