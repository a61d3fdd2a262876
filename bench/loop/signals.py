"""Healthy signals, and changes to them, as the features that a node would watch for drift.

A signal is a function of a random generator and a number of rows. Its rows are a second apart. A change also takes the
row at which it begins. The real signals are read from $FOGLEARN_DATA.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, Final

import numpy as np
from scipy.signal import lfilter
from sklearn.neural_network import MLPClassifier

from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.data.loading import load_dataset
from fog_learning.serving.drift_features import features_of

Array = np.ndarray[Any, Any]
Features = dict[str, Array]
Random = np.random.Generator
Signal = Callable[[Random, int], Features]
Change = Callable[[Random, int, int], Features]

HOUR: Final = 3600
DAY: Final = 24 * HOUR
WEEK: Final = 7 * DAY
MEMORY_S: Final = 300


def noise(rng: Random, rows: int, memory_s: float = MEMORY_S) -> Features:
    """AR(1) noise with a standard deviation of 1."""
    memory = np.exp(-1 / memory_s)
    level, _ = lfilter([np.sqrt(1 - memory**2)], [1, -memory], rng.normal(size=rows), zi=[memory * rng.normal()])
    return {"level": level}


def jump(rng: Random, rows: int, start: int) -> Features:
    return {"level": noise(rng, rows)["level"] + 3 * (np.arange(rows) >= start)}


def ramp(rng: Random, rows: int, start: int) -> Features:
    return {"level": noise(rng, rows)["level"] + 3 * np.clip((np.arange(rows) - start) / DAY, 0, 1)}


def stronger_noise(rng: Random, rows: int, start: int) -> Features:
    return {"level": noise(rng, rows)["level"] * np.where(np.arange(rows) >= start, 3, 1)}


def shifts(rng: Random, rows: int) -> Features:
    """A machine that runs from about 6:00 to 22:00 on five days of the week. It is first seen on Monday morning."""
    seconds = np.arange(rows) + rng.integers(7 * HOUR, 12 * HOUR)
    days = seconds // DAY
    hours = seconds % DAY / HOUR + rng.normal(0, 0.25, days[-1] + 1)[days]
    is_running = (days % 7 < 5) & (hours >= 6) & (hours < 22)
    return {"level": np.where(is_running, 20 + noise(rng, rows)["level"], rng.normal(1, 0.05, rows))}


def demand(rng: Random, rows: int) -> Features:
    """Electricity demand, interpolated. It begins at a random time of the first week."""
    values = np.loadtxt(_data_folder() / "demand/demand.csv", delimiter=",", skiprows=1, usecols=1)
    return {"demand": np.interp((np.arange(rows) + rng.integers(WEEK)) / 1800, np.arange(len(values)), values)}


def higher_demand(factor: float) -> Change:
    def change(rng: Random, rows: int, start: int) -> Features:
        return {"demand": demand(rng, rows)["demand"] * np.where(np.arange(rows) >= start, factor, 1)}

    return change


def activities(rng: Random, rows: int) -> Features:
    """The windows of UCI HAR. A recording is one person's run of one activity, and the recordings come in random order."""
    return stronger_vibration(rng, rows, rows)


def stronger_vibration(rng: Random, rows: int, start: int) -> Features:
    """As `activities`, and from `start` on each channel swings three times as far around its mean."""
    recordings, normal, stronger = _activity_features()
    passes = rows // sum(map(len, recordings)) + 1
    order = np.concatenate([recordings[index] for _ in range(passes) for index in rng.permutation(len(recordings))])
    return _mix(normal, stronger, order[:rows], np.arange(rows) >= start)


def digits(rng: Random, rows: int) -> Features:
    """MNIST's test images in random order, with a classifier's scores."""
    return changed_digits("black", 0)(rng, rows, rows)


def changed_digits(how: str, share: float) -> Change:
    """Return the change that turns a share of the images `black` or `upside down`, or shifts them by two pixels."""

    def change(rng: Random, rows: int, start: int) -> Features:
        features = _digit_features()
        order = rng.integers(len(features["normal"]["predicted class"]), size=rows)
        return _mix(features["normal"], features[how], order, (np.arange(rows) >= start) & (rng.random(rows) < share))

    return change


def _mix(normal: Features, changed: Features, order: Array, is_changed: Array) -> Features:
    return {name: np.where(is_changed, changed[name][order], values[order]) for name, values in normal.items()}


def _data_folder() -> Path:
    return Path(os.environ["FOGLEARN_DATA"])


@cache
def _activity_features() -> tuple[list[Array], Features, Features]:
    """Return the row numbers of each recording, and the features of all rows without and with the stronger vibration."""
    with np.load(_data_folder() / "uci-har/uci-har-windows.npz") as file:
        windows, labels, persons = (file["x"] / 1024).astype(np.float32), file["y"], file["subject"]
    recordings = np.split(np.arange(len(labels)), 1 + np.flatnonzero(np.diff(labels) | np.diff(persons)))
    means = windows.mean(2, keepdims=True)

    def summary(x: Array) -> Array:
        return np.hstack([x.mean(2), x.std(2)])

    model = MLPClassifier((32,), max_iter=10, random_state=0).fit(summary(windows), labels)
    normal, stronger = (
        _classifier_features(x, model.predict_proba(summary(x))) for x in (windows, means + 3 * (windows - means))
    )
    return recordings, normal, stronger


@cache
def _digit_features() -> dict[str, Features]:
    data = load_dataset("mnist", {}, os.environ)
    images = data.test_x
    model = MLPClassifier((32,), max_iter=3, random_state=0)
    model.fit(data.train_x[:5000].reshape(5000, -1), data.train_y[:5000])
    variants = {
        "normal": images,
        "black": np.full_like(images, images.min()),
        "upside down": images[:, :, ::-1, ::-1],
        "shifted": np.roll(images, 2, -1),
    }
    return {how: _classifier_features(x, model.predict_proba(x.reshape(len(x), -1))) for how, x in variants.items()}


def _classifier_features(x: Array, probabilities: Array) -> Features:
    classes = tuple(map(str, range(probabilities.shape[1])))
    inputs = (TensorSpec("input", "FP32", (-1, *x.shape[1:])),)
    signature = Signature(inputs, (TensorSpec("scores", "FP32", (-1, len(classes))),), classes, probabilities=True)
    return features_of(signature, {"input": x}, probabilities)
