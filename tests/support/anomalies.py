"""A small job that detects anomalies with an autoencoder, and synthetic pump readings on which tests run it."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import numpy as np

JOB: Final[dict[str, Any]] = {
    "name": "pumps",
    "method": {"name": "fedavg", "local_steps": 30},
    "model": {"name": "autoencoder", "hidden": [8]},
    "loss": "reconstruction",
    "data": {"name": "pumps"},
    "train": {"rounds": 4, "optimizer": "adam", "lr": 0.01},
    "evaluation": {"where": "federated", "false_alarms": 0.1},
}


def pump_readings(rows: int, seed: int, broken: bool = False) -> Any:
    """Return sensor readings of shape (rows, 4), whose columns all depend on one random load per row.

    A broken pump has the flow of the opposite load. That flow is within the normal range, so no single column reveals
    the fault.
    """
    rng = np.random.default_rng(seed)
    load = rng.choice([-1, 1], rows) * rng.uniform(0.5 if broken else 0, 1, rows)
    readings = np.outer(load, [2, -30 if broken else 30, 1, -1]) + rng.normal(0, 0.05, (rows, 4)) * [2, 30, 1, 1]
    return (readings + np.array([10, 100, 0, 0])).round(3)


def write_pumps(file: Path, rows: Any) -> None:
    """Write readings as a CSV file."""
    file.parent.mkdir(exist_ok=True)
    np.savetxt(file, rows, "%.3f", ",", header="current,flow,x,y", comments="")
