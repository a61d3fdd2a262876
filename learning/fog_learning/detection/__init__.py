"""Trains the head of the model `detector` on the features of a frozen base. Needs only numpy.

The architecture is in `models/detector.py`, and `training/backends/detector.py` runs a job with it.
"""
