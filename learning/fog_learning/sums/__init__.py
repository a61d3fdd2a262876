"""Fits the models that sums over the examples determine: `ridge`, the centres of `kmeans`, and `baseline`.

It needs only numpy. Read `base.py` first. The architectures are in `models/sums.py`, and `training/backends/sums.py`
runs a job with them. `baseline/` has all that fits, scores and teaches that model, and says where the rest of it lies.
"""
