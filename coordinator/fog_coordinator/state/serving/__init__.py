"""A serving job's model versions, its rollout, and how its model is split.

Read `served.py` first.
"""
