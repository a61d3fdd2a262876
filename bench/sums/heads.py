"""Measures the model `ridge` through simulated jobs, each figure beside its reference.

    python -m bench.sums.heads [har] [demand] [partitions] [masks] [calibration]

It reads uci-har, demand, mnist and cifar10-subset in $FOGLEARN_DATA. Without arguments it runs all parts. The
calibration downloads DINOv2.
"""

from __future__ import annotations

import argparse
import gzip
import os
import sys
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from scipy.optimize import minimize_scalar
from scipy.special import log_softmax
from sklearn import datasets
from sklearn.linear_model import LogisticRegression, RidgeClassifierCV, RidgeCV
from sklearn.model_selection import train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from transformers import AutoModel

import foglearn
from fog_learning.models.spectral import spectral_features

Array = np.ndarray[Any, Any]
TEST_PERSONS: Final = (2, 4, 9, 10, 12, 13, 18, 20, 24)
WEEK, DAY = 336, 48
PENALTIES: Final = np.logspace(-3, 5, 33)
CONFIDENCE_BINS: Final = 10
RARE_SHARE: Final = 0.02

STAR: Final = {"method": {"name": "fedavg"}}
TREE: Final = {"method": {"name": "fog"}, "topology": {"layers": [{"size": 3}]}}
ONE_CLASS_EACH: Final = {"kind": "labels", "labels_per_node": 1}
DEMAND: Final = {"name": "demand", "label": "demand", "windows": {"length": WEEK, "time": "time", "forecast": DAY}}
MASKED: Final = {"secure_aggregation": True}


class Split(NamedTuple):
    """The fields have the names that foglearn reads from an npz file."""

    x_train: Array
    y_train: Array
    x_test: Array
    y_test: Array


class Fit(NamedTuple):
    metrics: dict[str, float]
    outputs: Array
    """What the result gives for the raw test examples."""


def fit(data: dict[str, Any], x_test: Array, nodes: int, **sections: Any) -> Fit:
    job = {"name": "head", "model": {"name": "ridge"}, "data": data} | STAR | sections
    run = foglearn.simulate(job, nodes, level="message")
    with torch.no_grad():
        return Fit(run.metrics, run.result().load()(torch.tensor(x_test, dtype=torch.float64)).numpy())


@contextmanager
def temporary_data_set(name: str) -> Iterator[Path]:
    """Yield an empty folder, in which jobs find the data set `name`."""
    with tempfile.TemporaryDirectory() as root, patch.dict(os.environ, FOGLEARN_DATA=root):
        Path(root, name).mkdir()
        yield Path(root, name)


def fit_split(split: Split, nodes: int, partition: dict[str, Any] | None = None, **sections: Any) -> Fit:
    with temporary_data_set("examples") as folder:
        np.savez(folder / "examples.npz", **split._asdict())
        return fit({"name": "examples", "partition": partition or {}}, split.x_test, nodes, **sections)


def fit_demand(nodes: int, kind: str = "iid", **sections: Any) -> Fit:
    """Fit the rows that `demand_split` describes, as a file to train on and one to test."""
    x_test = demand_split().x_test
    header, *rows = data_file("demand/demand.csv").read_text(encoding="utf-8").splitlines()
    first_test = len(rows) * 4 // 5
    with temporary_data_set("demand") as folder:
        for name, part in (("train", rows[:first_test]), ("test", rows[first_test - WEEK :])):
            (folder / f"{name}.csv").write_text("\n".join([header, *part, ""]), encoding="utf-8")
        return fit(DEMAND | {"partition": {"kind": kind}}, x_test, nodes, **sections)


def data_file(name: str) -> Path:
    return Path(os.environ["FOGLEARN_DATA"], name)


def har_split(validates: bool = False) -> Split:
    """Return the official split, or with `validates` its training persons, of whom a third are held out."""
    arrays = np.load(data_file("uci-har/uci-har-windows.npz"))
    x, y, person = (arrays["x"] / 1024).astype(np.float32), arrays["y"].astype(np.int64), arrays["subject"]
    is_known = ~np.isin(person, TEST_PERSONS)
    is_test = np.isin(person, np.unique(person[is_known])[::3]) if validates else ~is_known
    return Split(x[is_known & ~is_test], y[is_known & ~is_test], x[is_test], y[is_test])


def demand_split() -> Split:
    """Return the windows within the first four fifths of the rows to train, and those that forecast the rest to test."""
    values = np.loadtxt(data_file("demand/demand.csv"), delimiter=",", skiprows=1, usecols=1)
    windows = np.lib.stride_tricks.sliding_window_view(values, WEEK + DAY)
    first_test = len(values) * 4 // 5
    train, test = windows[: first_test - WEEK - DAY + 1], windows[first_test - WEEK :]
    return Split(train[:, None, :WEEK], train[:, WEEK:], test[:, None, :WEEK], test[:, WEEK:])


def reference_features(split: Split) -> tuple[Array, Array]:
    """Return the features that the job computes of the training and the test examples, for scikit-learn."""
    train, test = split.x_train, split.x_test
    if train.ndim != 3:
        return train.reshape(len(train), -1), test.reshape(len(test), -1)
    mean, deviation = train.mean((0, 2), keepdims=True), train.std((0, 2), keepdims=True)
    return spectral_features((train - mean) / deviation), spectral_features((test - mean) / deviation)


def relative_difference(outputs: Array, reference: Array) -> float:
    return float(np.abs(outputs - reference).max() / np.abs(reference).max())


def har() -> Iterator[str]:
    split = har_split()
    accuracy = fit_split(split, 6, ONE_CLASS_EACH).metrics["accuracy"]
    train, test = reference_features(split)
    pooled = make_pipeline(StandardScaler(), RidgeClassifierCV(PENALTIES)).fit(train, split.y_train)
    yield f"HAR, official split, one class on each of 6 nodes: accuracy {accuracy:.4f} (target: at least 0.95)"
    yield f"  scikit-learn's ridge on the pooled features: {pooled.score(test, split.y_test):.4f}"


def demand() -> Iterator[str]:
    split = demand_split()
    result = fit_demand(4)

    def rmse(predictions: Array) -> float:
        return float(np.sqrt(np.square(predictions - split.y_test).mean()))

    pooled = make_pipeline(StandardScaler(), RidgeCV(PENALTIES)).fit(split.x_train[:, 0], split.y_train)
    yield f"demand, {DAY} values from {WEEK}, 4 nodes: RMSE {result.metrics['rmse']:.0f} (target: at most 520)"
    yield f"  the same, computed here from the result's forecasts: {rmse(result.outputs):.0f}"
    yield f"  scikit-learn's ridge on the pooled windows: {rmse(pooled.predict(split.x_test[:, 0])):.0f}"
    yield f"  last week's values: {rmse(split.x_test[:, 0, :DAY]):.0f}"
    # From one file, a job also keeps the inputs of the test windows out of training, so its newest examples are older.
    yield f"  from one file, with the job's own holdout: {fit(DEMAND, split.x_test, 4).metrics['rmse']:.0f}"


def partitions() -> Iterator[str]:
    yield "largest difference from the predictions of one node, as a share of the largest (target: at most 1e-6)"
    windows = har_split()
    pooled_har, pooled_demand = fit_split(windows, 1).outputs, fit_demand(1).outputs
    for shape, sections in (("star", STAR), ("tree", TREE)):
        for nodes, partition in ((6, ONE_CLASS_EACH), (12, {"kind": "iid"})):
            difference = relative_difference(fit_split(windows, nodes, partition, **sections).outputs, pooled_har)
            yield f"  HAR, {shape} of {nodes}, {partition['kind']}: {difference:.1e}"
        for nodes, kind in ((5, "shards"), (12, "iid")):
            outputs = fit_demand(nodes, kind, **sections).outputs
            yield f"  demand, {shape} of {nodes}, {kind}: {relative_difference(outputs, pooled_demand):.1e}"


def masks() -> Iterator[str]:
    yield "without and with secure aggregation (target: the metric within 0.2 %)"
    windows = har_split()
    for name, metric, (plain, masked) in (
        ("HAR", "accuracy", [fit_split(windows, 6, ONE_CLASS_EACH, privacy=privacy) for privacy in ({}, MASKED)]),
        ("demand", "rmse", [fit_demand(6, privacy=privacy) for privacy in ({}, MASKED)]),
    ):
        yield (
            f"  {name}: {metric} {plain.metrics[metric]:.4f} and {masked.metrics[metric]:.4f}; "
            f"predictions differ by {relative_difference(masked.outputs, plain.outputs):.1e}"
        )


def sampled(x: Array, y: Array, count: int) -> Split:
    """Return `count` training examples with the classes in proportion, and at most 3000 of the others to test."""
    x_train, x_test, y_train, y_test = train_test_split(x, y, train_size=count, stratify=y, random_state=0)
    return Split(x_train, y_train, x_test[:3000], y_test[:3000])


def with_rare_class(split: Split, label: int) -> Split:
    """Return the task of finding one class, which is thinned out to RARE_SHARE of the examples."""
    rng = np.random.default_rng(0)

    def thinned(x: Array, y: Array) -> tuple[Array, Array]:
        others = np.flatnonzero(y != label)
        rare_count = round(len(others) * RARE_SHARE / (1 - RARE_SHARE))
        rows = np.concatenate([others, rng.choice(np.flatnonzero(y == label), rare_count, replace=False)])
        return x[rows], (y[rows] == label).astype(np.int64)

    return Split(*thinned(split.x_train, split.y_train), *thinned(split.x_test, split.y_test))


def cifar_features(count: int = 900, side: int = 112) -> tuple[Array, Array]:
    """Return DINOv2's features of some training photos, and their classes."""
    arrays = np.load(data_file("cifar10-subset/cifar10-train-20000.npz"))
    base = AutoModel.from_pretrained("facebook/dinov2-small").eval()
    mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[:, :, None, None]
    features = []
    with torch.no_grad():
        for photos in torch.tensor(arrays["x"][:count]).split(30):
            pixels = torch.nn.functional.interpolate(photos / 255, side, mode="bicubic")
            features.append(base((pixels - mean) / deviation).pooler_output)
    return torch.cat(features).numpy(), arrays["y"][:count].astype(np.int64)


def calibration_splits() -> Iterator[tuple[str, Split]]:
    persons = har_split(validates=True)
    few = sampled(persons.x_train, persons.y_train, 120)
    yield "HAR", persons._replace(x_train=few.x_train, y_train=few.y_train)
    yield "HAR", persons
    yield "HAR, 2 % sitting", with_rare_class(persons, 3)
    for name, counts in (
        ("digits", (100, 1200)),
        ("wine", (30, 100)),
        ("breast_cancer", (30, 300)),
        ("iris", (18, 90)),
    ):
        x, y = getattr(datasets, f"load_{name}")(return_X_y=True)
        yield from ((name, sampled(x, y, count)) for count in counts)
    yield "digits, 2 % eights", with_rare_class(sampled(*datasets.load_digits(return_X_y=True), 900), 8)
    pixels = gzip.decompress(data_file("mnist/train-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress(data_file("mnist/train-labels-idx1-ubyte.gz").read_bytes())
    x, y = np.frombuffer(pixels, np.uint8, offset=16).reshape(-1, 1, 28, 28), np.frombuffer(labels, np.uint8, offset=8)
    yield from (("MNIST", sampled(x, y.astype(np.int64), count)) for count in (200, 5000))
    x, y = cifar_features()
    yield from (("CIFAR-10, DINOv2", sampled(x, y, count)) for count in (60, 500))


def log_loss(scores: Array, y: Array) -> float:
    return float(-log_softmax(scores, 1)[np.arange(len(y)), y].mean())


def calibration_error(scores: Array, y: Array) -> float:
    """Return the expected calibration error (ECE): the mean gap between confidence and accuracy, by confidence."""
    confidence = np.exp(log_softmax(scores, 1).max(1))
    bins = np.minimum(confidence * CONFIDENCE_BINS, CONFIDENCE_BINS - 1).astype(int)
    return float(np.abs(np.bincount(bins, confidence - (scores.argmax(1) == y))).sum() / len(y))


def with_best_temperature(scores: Array, y: Array) -> Array:
    """Return the scores times the factor that is best for these very examples, which no real model can know."""
    best = minimize_scalar(lambda power: log_loss(scores * np.exp(power), y), bounds=(-4, 4), method="bounded")
    return np.asarray(scores * np.exp(best.x))


def calibration() -> Iterator[str]:
    yield "accuracy, log loss, ECE and lowest recall of a class, on held-out examples"
    yield f"{'':<20}{'examples':>8}{'ridge':>27}{'with the best temperature':>27}{'logistic regression':>27}"
    for name, split in calibration_splits():
        y = split.y_test
        scores = fit_split(split, 1).outputs
        train, test = reference_features(split)
        logistic = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000)).fit(train, split.y_train)
        line = f"{name:<20}{len(split.y_train):>8}"
        for outputs in (scores, with_best_temperature(scores, y), np.log(logistic.predict_proba(test).clip(1e-300))):
            is_right = outputs.argmax(1) == y
            lowest_recall = (np.bincount(y, is_right) / np.bincount(y)).min()
            figures = (is_right.mean(), log_loss(outputs, y), calibration_error(outputs, y), lowest_recall)
            line += "   " + "".join(f"{figure:6.3f}" for figure in figures)
        yield line


PARTS: Final = {part.__name__: part for part in (har, demand, partitions, masks, calibration)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.sums.heads", description="Measure the model ridge.")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}; by default all")
    names = parser.parse_args().parts or list(PARTS)
    if unknown := set(names) - set(PARTS):
        parser.error(f"there is no part {min(unknown)}; choose from {', '.join(PARTS)}")
    if "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds the data sets")
    warnings.filterwarnings("ignore", ".*fewer examples than")
    for name in names:
        for line in PARTS[name]():
            sys.stdout.write(line + "\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
