"""Readers of cameras and sensors, which serving, recording and `fog-agent check` share. Read `base.py` first."""
