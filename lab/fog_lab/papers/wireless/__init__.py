"""Experiments on a radio cell (Chen et al. 2021): scheduling, its factors, and sums over the air. Read `runs.py` first."""
