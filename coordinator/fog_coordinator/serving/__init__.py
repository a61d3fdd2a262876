"""Jobs that serve a model: their nodes, rollouts, and the cuts of split inference. Read `lifecycle.py` first."""
