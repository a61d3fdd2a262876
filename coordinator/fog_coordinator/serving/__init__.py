"""Serving jobs: their nodes, their rollouts and the cuts of split inference. Read `lifecycle.py` first."""
