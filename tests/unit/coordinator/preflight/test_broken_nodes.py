"""A node with a broken column is named, and one that is only different is not."""

import numpy as np
import pytest
from msgspec.structs import replace

from fog_coordinator.preflight.broken_nodes import broken_node_problem
from fog_learning.data import Dataset
from fog_learning.data.moments import describe_examples
from fog_learning.job.sections import Data

ROWS = 300
DATA = Data(name="pumps", local=True)
USUAL = {"temperature": (60, 5), "pressure": (3, 0.4), "speed": (1500, 200), "vibration": (0, 1)}


def summary(seed, classes=None, target=None, **changes):
    """`changes` has another mean and deviation for a column, or a function of its usual values."""
    rng = np.random.default_rng(seed)
    columns = {name: rng.normal(*moments, ROWS) for name, moments in USUAL.items()}
    columns["door"] = 1.0 * (rng.random(ROWS) < 0.02)
    for name, change in changes.items():
        columns[name] = change(columns[name]) if callable(change) else rng.normal(*change, ROWS)
    x = np.column_stack([*columns.values()]).astype(np.float32)
    y = np.zeros(ROWS, np.int64) if target is None else rng.normal(*target, ROWS)
    classes = classes or {"hot": 100, "ok": 200}
    described = describe_examples(Dataset("d", x, y, x[:0], y[:0], 1, features=(*columns,)), Data(local=True))
    return replace(described, classes=(*classes,), class_counts={0: (*classes.values(),)})


def problem(count, seed=0, **last):
    nodes = {f"pi-{n}": summary(100 * seed + n) for n in range(1, count)}
    return broken_node_problem(nodes | {"odd": summary(100 * seed, **last)}, DATA)


@pytest.mark.parametrize("count", [2, 3, 12, 30])
@pytest.mark.parametrize(
    ("change", "how"),
    [
        ((850, 0), "is stuck"),
        ((850, 0.05), "is stuck"),
        ((850, 1), "is stuck"),
        ((0, 0.2), "is stuck"),
        ((61.3, 0), "is stuck"),
        ((0, 0), "is stuck"),
        ((-127, 0), "is stuck"),
        (lambda t: 1.8 * t + 32, "seems to be in another unit"),
        (lambda t: t + 273.15, "seems to be in another unit"),
        (lambda t: 10 * t, "seems to be in another unit"),
        (lambda t: 1000 * t, "seems to be in another unit"),
        (lambda t: t / 1000, "seems to be in another unit"),
        ((0, 20_000), "varies wildly"),
    ],
)
def test_a_broken_column_is_named_with_its_node(count, change, how):
    names = "odd, pi-1" if count == 2 and "unit" in how else "odd"  # of two, either may be the wrong one
    assert problem(count, temperature=change).startswith(f"on {names}, temperature {how}, which")


@pytest.mark.parametrize("count", [2, 3, 12])
@pytest.mark.parametrize(
    "difference",
    [
        {},
        {"temperature": (120, 10)},
        {"temperature": (200, 5)},
        {"temperature": (850, 20)},
        {"speed": (1500, 0)},
        {"speed": (2700, 360)},
        {"pressure": (30, 4)},
        {"pressure": (300, 40)},
        {"pressure": (300, 40), "speed": (150_000, 20_000)},
        {"pressure": (37.4, 0.72)},
        {"pressure": (3.5, 0)},
        {"pressure": (8, 0.01)},
        {"pressure": (0, 0), "speed": (0, 0)},
        {"temperature": (4, 0.2)},
        {"classes": {"hot": 300}, "pressure": (300, 40)},
        {"vibration": (0, 10)},
        {"door": (0, 0)},
        {"door": (1, 0)},
        {"temperature": (140, 9), "pressure": (8, 1), "speed": (900, 50)},
        {"temperature": (600, 50), "pressure": (30, 4), "speed": (15_000, 2000)},
        {"pressure": (0, 0), "temperature": (20, 2), "speed": (3000, 50)},
        {"classes": {"burnt": 300}, "temperature": (140, 9)},
        {"classes": {"hot": 300}, "pressure": (0, 0)},
        {"classes": {"hot": 100, "ok": 197, "arc": 3}, "pressure": lambda p: np.append(p[3:], [1e4] * 3)},
    ],
)
def test_a_node_that_is_only_different_passes(count, difference):
    assert [problem(count, seed, **difference) for seed in range(3)] == [None] * 3


def test_a_stuck_column_is_found_among_other_shares_of_the_classes():
    assert "odd, temperature is stuck" in problem(3, classes={"hot": 280, "ok": 20}, temperature=(850, 0))


@pytest.mark.parametrize("count", [2, 3, 12])
def test_a_stuck_column_is_found_on_a_machine_that_differs_a_little(count):
    assert "odd, temperature is stuck" in problem(count, temperature=(850, 0), pressure=(5, 0.5), speed=(2400, 200))


def test_swapped_columns_are_found():
    assert "odd, pressure seems to be swapped" in problem(
        3, temperature=USUAL["pressure"], pressure=USUAL["temperature"]
    )


def test_a_rare_state_of_one_machine_is_no_noise():
    nodes = {f"pi-{n}": summary(n, {"0": 300}) for n in range(3)}
    nodes["odd"] = summary(9, {"0": 300}, pressure=lambda p: np.append(p[3:], [1e4, 2e4, 3e3]))
    assert broken_node_problem(nodes, DATA) is None


def test_a_broken_node_is_found_among_the_machines_of_its_kind():
    small = {"temperature": (30, 2), "pressure": (1, 0.1), "speed": (700, 20)}
    nodes = {f"pi-{n}": summary(n, **(small if n < 4 else {})) for n in range(12)}
    nodes["pi-0"] = summary(0, **small | {"temperature": (86, 3.6)})
    assert broken_node_problem(nodes, DATA).startswith("on pi-0, temperature seems to be in another unit")


def test_the_target_of_a_regression_is_a_column_too():
    nodes = {f"pi-{n}": summary(n, target=(5000, 1000) if n == 2 else (5, 1)) for n in range(3)}
    assert broken_node_problem(nodes, replace(DATA, label="power")).startswith(
        "on pi-2, power seems to be in another unit"
    )


def test_a_node_without_moments_is_not_judged():
    nodes = {"pi-1": summary(1), "pi-2": replace(summary(2, temperature=(850, 0)), moments=None)}
    assert broken_node_problem(nodes, DATA) is None
