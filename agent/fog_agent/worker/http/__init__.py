"""The HTTP server of a serving worker (Open Inference Protocol). Read `routes.py` first."""
