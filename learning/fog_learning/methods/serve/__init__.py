"""The job type `serve`, in which nodes answer inference requests with a model from the coordinator's registry.

Read `method.py` first, then `entry.py`.
"""
