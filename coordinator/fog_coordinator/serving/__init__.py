"""Jobs that serve a model, and their rollouts. Read `lifecycle.py` first."""
