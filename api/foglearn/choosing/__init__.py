"""Chooses a job from what a data set holds. `foglearn.training` is the entry point.

`fleet_data.py` and `local_data.py` find out what there is, as a `Survey`. `examples.py`, `tables.py` and `series.py`
each turn one kind of data into a `Draft` of the job.
"""
