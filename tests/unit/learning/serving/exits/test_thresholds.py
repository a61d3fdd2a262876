"""Choosing early-exit thresholds from held-out scores, and the accuracy that they guarantee."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import ExitHead, Export, Signature, StoredFile, TensorSpec
from fog_learning.data.splits.exit_holdout import is_held_out
from fog_learning.serving.exits.choice import choose_exits, table_problem
from fog_learning.serving.exits.table import exit_table

FILE = StoredFile("0" * 64, 1)
TENSORS = (TensorSpec("x", "FP32", (-1, 2)),)


def export_of(heads: dict[str, Any], full_model: Any) -> Export:
    """Heads and whole model by their probability of class 0, which is that of all rows."""

    def scores(right: Any) -> Any:
        return np.log(np.c_[right, 1 - right]) + 3

    table = exit_table(
        {name: scores(each) for name, each in heads.items()}, scores(full_model), np.zeros(len(full_model), int)
    )
    return Export(
        "float32", FILE, Signature(TENSORS, TENSORS), exits=dict.fromkeys(heads, ExitHead(FILE)), exit_table=table
    )


def two_heads() -> Export:
    """Of 1000 rows, a is sure of 500, and wrong on 100 with 0.71; b is sure of these 600, and of 200 others."""
    a, b = np.repeat([0.99999, 0.29, 0.55], [500, 100, 400]), np.repeat([0.99999, 0.45], [800, 200])
    return export_of({"a": a, "b": b}, np.full(1000, 0.9))


@pytest.mark.parametrize(
    ("blocks", "max_accuracy_loss", "expected"),
    [
        (None, 0.005, [("a", 0.72, 0.5), ("b", 0.72, 0.3)]),
        (["b", "a"], 0.005, [("a", 0.72, 0.5), ("b", 0.72, 0.3)]),
        (["b"], 0.005, [("b", 0.56, 0.8)]),
        (["a"], 0.11, [("a", 0.72, 0.5)]),  # 0.1 is lost on these rows, which leaves too small a margin
        (["a"], 0.12, [("a", 0.3, 1.0)]),
        ([], 0.005, []),
    ],
)
def test_the_lowest_threshold_within_the_allowed_accuracy_loss_is_chosen(
    blocks: list[str] | None, max_accuracy_loss: float, expected: list[Any]
):
    assert [msgspec.structs.astuple(each) for each in choose_exits(two_heads(), blocks, max_accuracy_loss)] == expected


@pytest.mark.thorough
def test_the_accuracy_guarantee_holds_on_new_rows_and_is_not_too_conservative():
    random, lost = np.random.default_rng(0), []
    for _ in range(100):
        sure = random.uniform(0.5, 1, 2000)  # the head is right as often as it says, the whole model always
        export = export_of({"a": np.where(random.random(2000) < sure, sure, 1 - sure)}, np.full(2000, 0.9))
        lost.append(
            (1 - choose_exits(export, None, 0.0099)[0].threshold) ** 2
        )  # the integral of 2 (1 - p) from the threshold to 1
    assert np.mean(np.array(lost) > 0.0099) <= 0.05 and np.median(lost) > 0.003


def test_each_refusal_names_its_remedy():
    export = two_heads()
    for changed, blocks, max_accuracy_loss, message in (
        (replace(export, exits={}), None, 0.01, r"train it with `model: \{exits"),
        (export, ["c"], 0.01, "after 'c'; name some of a, b"),
        (replace(export, exit_table=None), None, 0.01, "`fogctl model export MODEL --precision float32`"),
        (export, None, 0.002, "1000 held-out examples cannot guarantee .* allow 0.28 or more"),
        (export, None, float("nan"), "from 0 to 100 points"),
    ):
        with pytest.raises(ConfigError, match=message):
            choose_exits(changed, blocks, max_accuracy_loss)
    assert choose_exits(export, None, 0.0028)


def test_an_inconsistent_exit_table_is_detected():
    export = two_heads()
    table = export.exit_table
    assert table is not None and table_problem(export) is None
    first, *others = table.counts
    for changes, message in (
        ({"counts": tuple(others)}, "not that of the model's side heads"),
        ({"rows": 0}, "fewer than 100"),
        ({"rows": 999}, "contradict"),
        ({"thresholds": table.thresholds[::-1]}, "do not fall"),
        ({"counts": (replace(first, ended=()), *others)}, "lacks numbers"),
        ({"counts": (replace(first, mended=first.mended[1:]), *others)}, "lacks numbers"),
        ({"counts": (replace(first, mended=(501,) * len(first.mended)), *others)}, "contradict"),
    ):
        assert message in table_problem(replace(export, exit_table=replace(table, **changes)))


def test_the_largest_table_has_a_few_kilobytes():
    heads = dict(zip("abc", np.random.default_rng(0).uniform(0.01, 0.99, (3, 20_000)), strict=True))
    assert len(msgspec.msgpack.encode(export_of(heads, heads["a"][::-1]).exit_table)) < 4000


def test_whether_a_row_is_held_out_depends_on_neither_position_nor_dtype():
    rows = np.arange(10_000).reshape(-1, 1)
    held = is_held_out(rows, 0.1)
    assert held.mean() == pytest.approx(0.1, abs=0.01)
    assert np.array_equal(is_held_out(rows[::-2].astype("f4"), 0.1), held[::-2])
