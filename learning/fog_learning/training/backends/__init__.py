"""The backends, which hold a job's model and data on one node, and run its ops.

They compute with numpy, with torch, or in the process of a user's own training code. Read `torch.py` first.
"""
