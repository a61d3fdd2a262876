"""Copies the per-round metrics of a training job to MLflow or TensorBoard. Read `base.py` first."""

import os

# MLflow reads this when it is imported, and otherwise reports its use to its makers.
os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
