"""Runs the jobs of the model `baseline` on a node: `rounds.py` for all, with `readings.py` or `photos.py`, and their refits."""
