"""Retraining loops, which turn new labels into jobs and rollouts (ADR 70). Read `controller.py` first."""
