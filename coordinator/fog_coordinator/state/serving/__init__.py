"""The part of a serving job's state that holds its versions, its rollout and how its model is split across nodes.

Read `served.py` first.
"""
