"""`fcddt`, Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021), a form of split learning.

A model's first layers (the front) run on the nodes with data, and the rest (the trunk) on one node. Read `method.py`
first.
"""
