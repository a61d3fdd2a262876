"""Animations of an episode in the `uav` environment.

`flight` records the episode, `scene` lays it out, and `svg` and `gif` draw it. Read `flight.py` first.
"""
