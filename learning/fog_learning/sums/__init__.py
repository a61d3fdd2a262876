"""Fits the models that sums over the examples determine: `ridge`, and the centres of `kmeans`. Needs only numpy.

Read `base.py` first. The architectures are in `models/sums.py`, and `training/backends/sums.py` runs a job with them.
"""
