"""Animations of an episode in the reinforcement-learning environment `uav`, in which drones serve users.

`flight` records the episode, `scene` lays it out, and `svg` and `gif` draw it. Read `flight.py` first.
"""
