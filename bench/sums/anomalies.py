"""Measures the model `kmeans` beside the autoencoder, through simulated jobs on four nodes.

    python -m bench.sums.anomalies [har] [demand] [digits] [tumours] [pumps] [--validate]

- `har`: windows of UCI HAR with each activity left out in turn, with the jobs of examples/anomalies.
- `demand`: days of electricity demand, with faults that are injected into the last three weeks.
- `digits`: scikit-learn's digits as a table of 64 columns, with each digit left out in turn.
- `tumours`: scikit-learn's table of breast tumours, of which only benign ones are trained on.
- `pumps`: a generated table of pumps that run in three states.

Each line has the AUROC, and the shares of normal and of unusual examples above the threshold, which is set for 5 % of
false alarms. It reads uci-har and demand in $FOGLEARN_DATA. Without arguments it runs all parts.
"""

from __future__ import annotations

import argparse
import os
import runpy
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import torch
from sklearn import datasets
from sklearn.metrics import roc_auc_score

import foglearn

Array = np.ndarray[Any, Any]
Row = tuple[str, list[float]]
"""A case's name, and the three figures of each model."""

EXAMPLE: Final = Path(__file__).parents[2] / "examples" / "anomalies"
MIN_MEAN_AUROC, MIN_AUROC = 0.72, 0.5
DAY: Final = 48
JOBS: Final[tuple[dict[str, Any], ...]] = (
    {"method": {"name": "fedavg"}, "model": {"name": "kmeans"}},
    {  # as docs/how-to/anomalies.md sets it
        "method": {"name": "fedavg", "local_steps": 30},
        "model": {"name": "autoencoder"},
        "loss": "reconstruction",
        "train": {"rounds": 20, "optimizer": "adam", "lr": 0.003},
    },
)


def har(validate: bool) -> Iterator[Row]:
    example = SimpleNamespace(**runpy.run_path(str(EXAMPLE / "activities.py")))
    x, activity, person, trains, asked = example.recordings(validate)
    for left_out, name in enumerate(example.har.ACTIVITIES):
        normal, unusual = trains & (activity != left_out), activity[asked] == left_out
        with _data_folder() as folder:
            example.har.write(folder / "har-normal" / "signals.csv", x[normal], activity[normal], person[normal])
            results = [example.judge(EXAMPLE / job, x[asked], unusual, 0) for job in ("job.yaml", "autoencoder.yaml")]
        yield name, [figure for result in results for figure in result]


def demand(validate: bool) -> Iterator[Row]:
    values = np.loadtxt(Path(os.environ["FOGLEARN_DATA"], "demand", "demand.csv"), delimiter=",", skiprows=1, usecols=1)
    if validate:
        values = values[: -21 * DAY]
    train, asked = values[: -21 * DAY], values[-21 * DAY :]
    good = np.lib.stride_tricks.sliding_window_view(asked, DAY)[::3]
    rng = np.random.default_rng(0)
    start = rng.integers(0, DAY - 8, (len(good), 1))
    step = np.arange(DAY) - start
    faults = {
        "spike of 10 %": good * np.where(step == 0, 1.1, 1),
        "4 hours 10 % low": good * np.where((step >= 0) & (step < 8), 0.9, 1),
        "4 hours stuck": np.where((step >= 0) & (step < 8), np.take_along_axis(good, start, 1), good),
        "noise of 1 %": good * rng.normal(1, 0.01, good.shape),
        "half the swing": (good + good.mean(1, keepdims=True)) / 2,
    }
    models = _train(np.column_stack([np.arange(len(train)), train]), windows={"length": DAY, "step": 1, "time": "c0"})
    for name, faulty in faults.items():
        yield name, _judge(models, good[:, None], faulty[:, None])


def digits(validate: bool) -> Iterator[Row]:
    x, digit = datasets.load_digits(return_X_y=True)
    trains, asked = _thirds(len(x), validate)
    for left_out in range(10):
        is_normal = digit != left_out
        yield f"digit {left_out}", _judge(_train(x[trains & is_normal]), x[asked & is_normal], x[asked & ~is_normal])


def tumours(validate: bool) -> Iterator[Row]:
    x, kind = datasets.load_breast_cancer(return_X_y=True)
    trains, asked = _thirds(len(x), validate)
    is_benign = kind == 1
    yield "malignant", _judge(_train(x[trains & is_benign]), x[asked & is_benign], x[asked & ~is_benign])


def pumps(validate: bool) -> Iterator[Row]:
    rng = np.random.default_rng(int(validate))

    def readings(speeds: tuple[float, ...], count: int) -> Array:
        """Return rows of speed, flow, pressure, current, and the temperatures of the motor and of the room."""
        speed = rng.choice(speeds, count) + rng.normal(0, 0.02, count)
        room = rng.normal(20, 3, count)
        exact = np.column_stack([speed, 40 * speed, 6 * speed**2, 12 * speed**3, room + 25 * speed, room])
        return np.asarray(exact + rng.normal(0, [0.005, 0.5, 0.08, 0.15, 1, 0.2], exact.shape))

    states = (0.3, 0.7, 1.0)
    models, good = _train(readings(states, 4000)), readings(states, 1000)
    yield "flow 8 % low", _judge(models, good, readings(states, 300) * [1, 0.92, 1, 1, 1, 1])
    yield "motor 4 K warm", _judge(models, good, readings(states, 300) + np.array([0, 0, 0, 0, 4, 0]))
    yield "unknown speed", _judge(models, good, readings((0.5,), 300))


def _thirds(count: int, validate: bool) -> tuple[Array, Array]:
    """Return which rows are for training and which are asked about. Validation leaves the test third out."""
    third = np.random.default_rng(0).permutation(count) % 3
    return (third == 2, third == 1) if validate else (third > 0, third == 0)


@contextmanager
def _data_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, FOGLEARN_DATA=folder):
        yield Path(folder)


def _train(table: Array, **data: Any) -> list[Any]:
    """Return the model of each job, trained on the table as a CSV file."""
    common = {
        "name": "normal",
        "data": {"name": "normal", **data},
        "evaluation": {"where": "federated", "false_alarms": 0.05},
    }
    with _data_folder() as folder:
        (folder / "normal").mkdir()
        header = ",".join(f"c{column}" for column in range(table.shape[1]))
        np.savetxt(folder / "normal" / "rows.csv", table, "%.6f", ",", header=header, comments="")
        return [foglearn.simulate(common | job, 4, local=True).result().load() for job in JOBS]


def _judge(models: list[Any], good: Array, faulty: Array) -> list[float]:
    unusual = np.arange(len(good) + len(faulty)) >= len(good)
    figures = []
    for model in models:
        with torch.no_grad():
            scores = model(torch.from_numpy(np.concatenate([good, faulty])))
        alarms = model.is_anomaly(scores).numpy()
        figures += [roc_auc_score(unusual, scores), alarms[~unusual].mean(), alarms[unusual].mean()]
    return figures


def _show(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def main() -> int:
    parts = {part.__name__: part for part in (har, demand, digits, tumours, pumps)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--validate", action="store_true", help="for choosing settings: leave the test examples out")
    arguments = parser.parse_args()
    names = arguments.parts or list(parts)
    if not parts.keys() >= set(names):
        parser.error(f"the parts are {', '.join(parts)}")
    if {"har", "demand"} & set(names) and "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds uci-har and demand")
    line = "{:<18}" + "{:>13.3f}{:>14.1%}{:>8.1%}" * 2
    is_met = True
    for name in names:
        _show(f"\n{name:<18}" + "".join(f"{job['model']['name']:>13}  false alarms   found" for job in JOBS))
        rows = []
        for case, figures in parts[name](arguments.validate):
            rows.append(figures)
            _show(line.format(case, *figures))
        _show(line.format("mean", *np.mean(rows, 0)))
        if name == "har":
            aurocs = np.array(rows)[:, 0]
            is_met = bool(aurocs.mean() >= MIN_MEAN_AUROC and aurocs.min() >= MIN_AUROC)
            _show(f"target, a mean of {MIN_MEAN_AUROC} and none below {MIN_AUROC}: {'met' if is_met else 'MISSED'}")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
