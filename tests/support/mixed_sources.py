"""Sources of different kinds that see the same events: two cameras with pictures, and a sensor on the floor with readings."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

EVENT_COUNT = 200
FLOOR_MODEL = {"name": "mlp", "hidden": [12, 8], "input_shape": [6]}


def write_data_sets(folder: Path) -> dict[str, str]:
    """Data set -> its file. Each lacks other events, and has them in an order of its own."""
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
    """A job over two cameras and the floor."""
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
