"""A serving job's model versions, its rollout (the switch between two of them), and how its model is split.

Read `served.py` first.
"""
