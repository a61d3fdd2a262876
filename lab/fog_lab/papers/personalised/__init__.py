"""Experiments with a model for each node: adaptation, and multi-task learning on UCI HAR. Read `adaptation.py` first."""
