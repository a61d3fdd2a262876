"""Moves of tasks between nodes, and the tables that tell nodes what to run. Read `moves.py` first."""
