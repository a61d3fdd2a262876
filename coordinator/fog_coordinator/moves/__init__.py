"""Decides which tasks of a placed job are live, and where they go when their node fails or drains.

Read `next_view.py` first, then `moves.py`.
"""
