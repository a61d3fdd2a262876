"""Experiments with drones (UAVs) that learn as a team (Chen et al. 2021). Read `uav.py` first."""
