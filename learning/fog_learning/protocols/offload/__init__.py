"""Training rows that leave their node with its consent: moved to cheaper nodes (`movement/`) or shared (`sharing/`).

Read `sharing/keeper.py` first.
"""
