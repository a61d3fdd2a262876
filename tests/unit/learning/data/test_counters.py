"""Counters are named, and healthy columns are taken neither for counters nor for error codes."""

import numpy as np
import pytest
from sklearn import datasets

from fog_learning.data.tables.counters import counting_features
from fog_learning.data.tables.error_codes import find_error_codes
from fog_learning.data.tables.reader import Column


def counters_in(values, name="x", **options):
    return counting_features({name: Column("number", np.asarray(values, np.float64))}, **options)


def with_code(values, code, share):
    values = np.array(values, np.float64)
    rows = np.random.default_rng(1).permutation(len(values))[: max(1, int(share * len(values)))]
    values[rows] = code
    return values


def devices_in_any_order(rng, n):
    device = rng.integers(0, 3, n)
    return np.choose(device, [np.cumsum(device == index) + 1_000_000 * index for index in range(3)])


COUNTERS = {
    "record": ("x", lambda rng, n: np.arange(n) + 5000),
    "lost rows": ("x", lambda rng, n: np.flatnonzero(rng.random(n) > 0.2)),
    "empty fields": ("x", lambda rng, n: with_code(np.arange(n), np.nan, 0.1)),
    "wrap-around": ("x", lambda rng, n: np.arange(n) % 256),
    "short wrap-around": ("seq", lambda rng, n: np.arange(n) % 16),
    "two files": ("x", lambda rng, n: np.tile(np.arange(n // 2), 2)),
    "newest first": ("x", lambda rng, n: np.arange(n)[::-1]),
    "devices in turn": ("x", lambda rng, n: np.arange(n) // 3 + np.resize([0, 7, 90], n)),
    "devices with one count": ("x", lambda rng, n: np.arange(n) // 3),
    "devices in any order": ("x", devices_in_any_order),
    "shuffled": ("x", lambda rng, n: rng.permutation(n)),
    "shuffled devices": ("RECORD", lambda rng, n: rng.permutation(n) // 4),
    "shuffled seconds": ("x", lambda rng, n: 1.77e9 + 60 * rng.permutation(n)),
    "milliseconds with jitter": ("x", lambda rng, n: np.cumsum(rng.integers(990, 1010, n))),
    "seconds with fractions": ("x", lambda rng, n: 1.77e9 + np.cumsum(rng.normal(1, 0.01, n))),
    "seconds since the start": ("x", lambda rng, n: np.arange(n) / 10),
    "times of events": ("ts", lambda rng, n: 1.77e9 + np.cumsum(rng.exponential(30, n))),
    "total": ("x", lambda rng, n: 1234.5 + np.cumsum(rng.uniform(0.2, 1, n))),
    "meter that rests": ("Energy_kWh", lambda rng, n: 80 + np.cumsum(rng.random(n) * (np.arange(n) % 50 < 20))),
}
MEASUREMENTS = {
    "noise": lambda rng, n: rng.normal(20, 2, n),
    "sorted": lambda rng, n: np.sort(rng.normal(20, 2, n)),
    "sorted and rounded": lambda rng, n: np.sort(rng.normal(20, 2, n)).round(1),
    "sorted integers": lambda rng, n: np.sort(rng.integers(18, 80, n)),
    "sorted uniform": lambda rng, n: np.sort(rng.random(n)),
    "ramp": lambda rng, n: np.linspace(20, 25, n),
    "noisy ramp": lambda rng, n: np.linspace(20, 25, n) + rng.normal(0, 0.1, n),
    "warm-up": lambda rng, n: 80 - 60 * np.exp(-2 * np.arange(n) / n),
    "day cycle": lambda rng, n: 20 + 5 * np.sin(np.arange(n) / 23),
    "random walk": lambda rng, n: np.cumsum(rng.integers(-3, 4, n)),
    "hour": lambda rng, n: np.arange(n) % 24,
    "converter": lambda rng, n: rng.integers(0, 65536, n),
    "signed converter": lambda rng, n: rng.normal(0, 20000, n).clip(-32768, 32767).round(),
    "long tail": lambda rng, n: rng.lognormal(3, 1, n).round(),
    "percent": lambda rng, n: rng.integers(30, 86, n),
    "switch": lambda rng, n: 255 * rng.integers(0, 2, n),
    "empty": lambda rng, n: np.full(n, np.nan),
    "infinite": lambda rng, n: with_code(rng.normal(0, 1, n), np.inf, 0.1),
}


@pytest.mark.parametrize("rows", [120, 20_000])
@pytest.mark.parametrize("kind", COUNTERS)
def test_a_counter_is_named(kind, rows):
    name, make = COUNTERS[kind]
    assert counters_in(make(np.random.default_rng(0), rows), name) == (name,)


@pytest.mark.parametrize("rows", [2, 120, 20_000])
@pytest.mark.parametrize("kind", MEASUREMENTS)
def test_a_measurement_is_not_named(kind, rows):
    values = np.asarray(MEASUREMENTS[kind](np.random.default_rng(0), rows), np.float64)
    assert counters_in(values) == ()
    assert find_error_codes({"x": Column("number", values)}, None) == {}


@pytest.mark.parametrize("load", ["load_iris", "load_wine", "load_breast_cancer", "load_diabetes", "load_digits"])
def test_the_bundled_sets_have_no_counter(load):
    x = getattr(datasets, load)().data
    columns = {f"x{index}": Column("number", values) for index, values in enumerate(x.T)}
    assert counting_features(columns) == ()
    assert find_error_codes(columns, None) == {}


def test_a_table_without_rows_has_no_counter():
    assert counters_in([]) == ()


def test_a_measurement_may_be_ramped_in_even_steps():
    assert counters_in(np.arange(1000, 3000, 10), "MotorSpeed") == ()


def test_a_label_may_count():
    assert counters_in(np.arange(200)[::-1], "remaining", label="remaining") == ()


def test_a_falling_level_is_a_total_only_if_the_times_run_backwards():
    level = Column("number", 900 - np.random.default_rng(0).uniform(0.2, 1, 300).cumsum())
    assert counting_features({"x": level}) == ()
    assert counting_features({"x": level, "at": Column("time", 1.8e9 - np.arange(300.0))}) == ("x",)


def test_a_phase_that_starts_again_every_few_rows_is_a_feature():
    assert counters_in(np.round(np.arange(5000) * 37 % 101 / 7, 3)) == ()
