"""Decides which tasks of a placed job count as running, and where they go when their node fails or is drained.

Read `next_view.py` first, then `moves.py`.
"""
