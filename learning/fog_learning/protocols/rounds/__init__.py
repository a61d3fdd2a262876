"""Building blocks of all protocols that work in rounds, such as quorums, deadlines and client sampling.

Read `quorum_and_deadline.py` first.
"""
