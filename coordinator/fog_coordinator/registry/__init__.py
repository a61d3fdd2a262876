"""The model registry. Read `registry.py` first."""
