"""The backends, which run the ops of a job on one node: with numpy, with torch, or in a Learner's process.

Read `torch.py` first.
"""
