"""Measures the drift detector's false alarms and delays, beside those of a Kolmogorov-Smirnov (KS) test.

Both get the same features, at the default settings. The KS test compares each window of 500 rows with the first four,
feature by feature, at a level of 1 % for all features together. It is in alarm after three such windows in a row.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from scipy.stats import kstwobign

from bench.loop import signals
from bench.loop.signals import DAY, HOUR, WEEK, Array, Change, Features, Signal
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.drift_statistics import DriftDetector

SEEDS: Final = range(1000, 1020)
"""The detector's constants were chosen on seeds below 100."""
LONG_RUN_SEEDS: Final = 5
"""How many of the seeds a healthy signal of several weeks gets."""
STEP_ROWS: Final = 10
"""On a slow line, the detector gets this many rows at a time."""


class Case(NamedTuple):
    change: Change
    start_s: int
    limit_s: int
    """The time within which the change should be found. The run ends twice as long after the start."""
    every_s: int = 1


HEALTHY: Final[dict[str, tuple[Signal, int]]] = {
    "noise": (signals.noise, 4 * WEEK),
    "activities": (signals.activities, 2 * WEEK),
    "demand": (signals.demand, 11 * WEEK),
    "digits": (signals.digits, 2 * WEEK),
    "shifts": (signals.shifts, 11 * WEEK),
}
CHANGES: Final = {
    "jump": Case(signals.jump, 6 * HOUR, 2 * HOUR),
    "stronger vibration": Case(signals.stronger_vibration, 6 * HOUR, 2 * HOUR),
    "stronger noise": Case(signals.stronger_noise, 6 * HOUR, 2 * HOUR),
    "a tenth black": Case(signals.changed_digits("black", 0.1), 6 * HOUR, 2 * HOUR),
    "a fifth upside down": Case(signals.changed_digits("upside down", 0.2), 6 * HOUR, 2 * HOUR),
    "demand up by half": Case(signals.higher_demand(1.5), 3 * WEEK, 2 * DAY),
    "demand up by a quarter": Case(signals.higher_demand(1.25), 3 * WEEK, 2 * DAY),
    "ramp": Case(signals.ramp, 6 * HOUR, DAY),
    "slow line, all black": Case(signals.changed_digits("black", 1), HOUR, HOUR, every_s=10),
    "slow line, all shifted": Case(signals.changed_digits("shifted", 1), HOUR, HOUR, every_s=10),
    "slow line, all upside down": Case(signals.changed_digits("upside down", 1), HOUR, HOUR, every_s=10),
}


def our_alarms(features: Features, every_s: int = 1) -> Array:
    """Return for each row whether the alarm is on when it arrives."""
    settings = Drift()
    detector = DriftDetector(settings.window_rows, settings.reference_windows)
    alarms = np.zeros(len(next(iter(features.values()))), bool)
    step = settings.window_rows if every_s == 1 else STEP_ROWS
    for start in range(0, len(alarms), step):
        alarms[start : start + step] = detector.record.drift_state.state == "drifting"
        rows = {name: values[start : start + step] for name, values in features.items()}
        detector.add(rows, at=(start + step) * every_s)
    return alarms


def ks_alarms(features: Features, every_s: int = 1) -> Array:
    """As `our_alarms`. Its windows are counted in rows, whatever the rate."""
    size, reference_windows = Drift().window_rows, Drift().reference_windows
    rows = len(next(iter(features.values())))
    distances = np.zeros(rows // size)
    for values in features.values():
        reference = np.sort(values[: size * reference_windows])
        windows = np.sort(values[: rows // size * size].reshape(-1, size))
        above = np.arange(1, size + 1) / size - np.searchsorted(reference, windows, "right") / len(reference)
        below = np.searchsorted(reference, windows, "left") / len(reference) - np.arange(size) / size
        distances = np.maximum(distances, np.maximum(above, below).max(1))
    differs = distances > kstwobign.isf(0.01 / len(features)) * np.sqrt((1 + 1 / reference_windows) / size)
    differs[:reference_windows] = False
    is_on = np.convolve(differs, np.ones(3))[: len(differs)] == 3
    return np.repeat([False, *is_on], size)[:rows]


DETECTORS: Final[dict[str, Callable[[Features, int], Array]]] = {"ours": our_alarms, "ks": ks_alarms}


def false_alarms(signal: Signal, rows: int, seeds: range) -> dict[str, Any]:
    """Return the mean and the worst share of the time in alarm, in per cent, for the first day and the whole run."""
    shares: dict[str, list[tuple[float, float]]] = {name: [] for name in DETECTORS}
    for seed in seeds:
        features = signal(np.random.default_rng(seed), rows)
        for name, detector in DETECTORS.items():
            alarms = detector(features, 1)
            shares[name].append((100 * alarms[:DAY].mean(), 100 * alarms.mean()))
    return {
        name: {
            "first_day": round(float(np.mean(runs, 0)[0]), 2),
            "mean": round(float(np.mean(runs, 0)[1]), 2),
            "worst": round(float(np.max(runs, 0)[1]), 2),
        }
        for name, runs in shares.items()
    }


def delays(case: Case, seeds: range) -> dict[str, Any]:
    """Return how often and how soon the change is found. A run that is in alarm at its start counts as `early` alone."""
    start, rows = case.start_s // case.every_s, (case.start_s + 2 * case.limit_s) // case.every_s
    runs: dict[str, list[Array]] = {name: [] for name in DETECTORS}
    for seed in seeds:
        features = case.change(np.random.default_rng(seed), rows, start)
        for name, detector in DETECTORS.items():
            runs[name].append(detector(features, case.every_s)[start:])
    results = {}
    for name, all_alarms in runs.items():
        fair = [alarms for alarms in all_alarms if not alarms[0]]
        hours = [alarms.argmax() * case.every_s / HOUR for alarms in fair if alarms.any()]
        results[name] = {
            "early": len(all_alarms) - len(fair),
            "in_time": sum(bool(delay <= case.limit_s / HOUR) for delay in hours),
            "median_hours": round(float(np.median(hours)), 2) if hours else None,
            "on_at_the_end": sum(bool(alarms[-1]) for alarms in fair),
        }
    return results


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    warnings.filterwarnings("ignore", "Stochastic Optimizer")  # the classifiers are meant to be imperfect
    for name, (signal, rows) in HEALTHY.items():
        seeds = SEEDS[:LONG_RUN_SEEDS]
        yield {"healthy": name, "days": rows // DAY, "runs": len(seeds), **false_alarms(signal, rows, seeds)}
    for name, case in CHANGES.items():
        yield {"change": name, "limit_hours": case.limit_s / HOUR, "runs": len(SEEDS), **delays(case, SEEDS)}
