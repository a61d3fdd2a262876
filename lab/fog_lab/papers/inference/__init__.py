"""Experiments on serving: early exit (BranchyNet) and split inference (Neurosurgeon).

Read `split_inference.py` first.
"""
