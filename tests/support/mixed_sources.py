"""Data and a job for tests of vertical federated learning over sources (nodes with data) of different kinds.

Two cameras have pictures of the same events, and a sensor in the floor has numeric readings of them. The job's method
is `fpl`, flexible parallel learning (Malandrino and Chiasserini 2021). Each source runs its own first layers, and a
junction layer combines their outputs.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

EVENT_COUNT = 200
FLOOR_MODEL = {"name": "mlp", "hidden": [12, 8], "input_shape": [6]}


def write_data_sets(folder: Path) -> dict[str, str]:
    """Write the two data sets, and return their files by name. Each lacks different events and has its own order."""
    rng = np.random.RandomState(8)
    y = np.arange(EVENT_COUNT) % 4
    pictures = np.clip(
        rng.uniform(60, 190, (4, 1, 12, 12))[y] + rng.normal(0, 90, (EVENT_COUNT, 1, 12, 12)), 0, 255
    ).astype(np.uint8)
    readings = rng.normal(0, 1, (4, 6))[y] * 3 + rng.normal(50, 4, (EVENT_COUNT, 6))
    paths = {}
    for name, x, missing_every in (("pictures", pictures, 7), ("readings", readings, 5)):
        rows = rng.permutation(np.flatnonzero(np.arange(EVENT_COUNT) % missing_every != 0))
        np.savez(
            folder / f"{name}.npz",
            x_train=x[rows],
            y_train=y[rows],
            id_train=rows + 1000,
            x_test=x[:1],
            y_test=y[:1],
            id_test=np.array([5]),
        )
        paths[name] = str(folder / f"{name}.npz")
    return paths


def spec(**sections: Any) -> dict[str, Any]:
    """Return the job. Each of its `views` describes one source's input, and `sections` replace its top-level keys."""
    return {
        "name": "gate",
        "method": {"name": "fpl", "junction": {"before": "f1", "init": "random"}, "round_steps": 10},
        "model": {"name": "cnn", "channels": [4, 6], "hidden": 12, "input_shape": [1, 12, 12], "classes": 4},
        "data": {
            "name": "pictures",
            "local": True,
            "views": {"north": "none", "south": "horizontal_flip", "floor": {"data": "readings", "model": FLOOR_MODEL}},
        },
        "train": {"rounds": 5, "batch_size": 24, "optimizer": "adam", "lr": 0.002},
        "evaluation": {"where": "none"},
        "seed": 3,
        **sections,
    }
