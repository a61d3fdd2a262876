"""Torch-free ops on updates of which only some include a tensor of the frozen base."""

from __future__ import annotations

from itertools import permutations
from types import SimpleNamespace

import numpy as np
import pytest

from fog_common.errors import OpError
from fog_learning.core.arrays import Arrays
from fog_learning.core.op_table import OPS
from fog_learning.training.backends.frozen import FrozenBase, drop_tensors
from fog_learning.training.backends.unfreezing import run_aligned


def model(**values):
    """`a_w=1` is the tensor a.w, with three ones."""
    return Arrays(
        {name.replace("_", "."): np.full(3, value, np.float32) for name, value in values.items()}, frozen=True
    )


FIRST = model(a_w=0, a_frozen=8, b_w=0, b_frozen=4)
BASE = FrozenBase(FIRST, {"a.frozen", "b.frozen"})
SENT = drop_tensors(FIRST, BASE.names)
BACKEND = SimpleNamespace(
    untrained_tensors=BASE.names, dtype_of=lambda name: np.dtype(np.float32), initial_arrays=lambda: SENT
)


def run(op, inputs, base=BASE, **numbers):
    return run_aligned(BACKEND, base, OPS[op], "", inputs, numbers)


def values(arrays):
    return {name: float(tensor.mean()) for name, tensor in arrays.items()}


@pytest.mark.parametrize(
    "updates",
    list(
        permutations(
            [(model(a_w=1, b_w=1), 1), (model(a_w=1, b_w=1, a_frozen=0), 1), (model(a_w=1, b_w=1, b_frozen=0), 2)]
        )
    ),
)
def test_a_tensor_missing_from_an_update_counts_with_its_initial_value_in_any_order(updates):
    total = None
    for update, examples in updates:
        total = run("accumulate", {"sum": total, "add": update, "like": SENT}, n=examples)[0]["sum"]
    assert values(run("mean", {"sum": total})[0]["weights"]) == {"a.w": 1, "b.w": 1, "a.frozen": 6, "b.frozen": 2}


def test_a_block_that_a_round_leaves_out_stays_out():
    total = run(
        "accumulate", {"add": model(a_w=1), "like": model(a_w=0, a_frozen=1, b_w=0, b_frozen=1)}, n=1, without="b"
    )[0]["sum"]
    assert values(run("mean", {"sum": total})[0]["weights"]) == {"a.w": 1, "a.frozen": 8}


@pytest.mark.parametrize(
    ("name", "tensor", "error"),
    [
        ("a.frozen", np.zeros(4, np.float32), "the model has float32"),
        ("a.frozen", np.full(3, np.nan, np.float32), "NaN"),
        ("a.other", np.zeros(3, np.float32), "not a tensor of the model"),
    ],
)
def test_an_unfrozen_tensor_is_checked_like_any_other(name, tensor, error):
    with pytest.raises(OpError, match=error):
        run("vet", {"add": Arrays(SENT | {name: tensor}), "like": SENT})


def test_a_private_job_refuses_a_tensor_of_the_base():
    with pytest.raises(OpError, match="not a tensor of the model"):
        run("vet", {"add": FIRST, "like": SENT}, FrozenBase(FIRST, BASE.names, may_change=False))


def test_the_slices_of_members_with_different_tensors_fit_together():
    members = [model(a_w=2, b_w=2), model(a_w=2, b_w=2, a_frozen=2)]
    slices = {
        f"slice{part}": run("settle", {"value": value}, m=2, part=part, of=2)[0]["weights"]
        for part, value in enumerate(members)
    }
    joined = run("join", {"like": SENT, **slices})[0]["weights"]
    assert {name: tensor.tolist() for name, tensor in joined.items()} == {
        "a.w": [1, 1, 1],
        "b.w": [1, 1, 1],
        "a.frozen": [8, 8, 1],
    }
    slices["slice1"]["a.frozen"] = np.zeros(2, np.float32)
    with pytest.raises(OpError, match="the model has float32"):
        run("join", {"like": SENT, **slices})


def test_a_page_of_changes_rebuilds_the_senders_reference_from_the_initial_weights():
    reference, changes = SENT, {}
    for index, weights in enumerate(
        [model(a_w=1, b_w=1, b_frozen=4), model(a_w=2, b_w=2, a_frozen=1)]
    ):  # b.frozen has not changed
        outputs, measured = run(
            "code_change", {"weights": weights, "reference": reference}, scheme="float16", seed=0, remember=0
        )
        reference, changes[f"change{index}"] = outputs["reference"], outputs["coded"]
    page = run("bind_changes", changes)[0]["page"]
    followed = run("follow_changes", {"page0": page}, digest=measured["digest"], remember=0)[0]["reference"]
    assert values(followed) == {"a.w": 2, "b.w": 2, "a.frozen": 1}
