"""Reinforcement-learning environments in numpy, each of which runs several episodes at once. Read `base.py` first."""
