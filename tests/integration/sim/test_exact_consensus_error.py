"""The simulator's consensus errors: exact, whatever the members hold and however often an error is measured."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest
import torch

from fog_common.errors import OpError
from fog_learning.core.torch_weights import Weights
from fog_learning.validation.job_reader import job_from
from fog_sim import exact_consensus
from fog_sim.exact_consensus import ExactBackend

JOB = {"name": "t", "method": {"name": "fog"}, "model": {"name": "mlp", "hidden": [8]}, "data": {"name": "digits"}}


def backend() -> ExactBackend:
    return ExactBackend(job_from(JOB), {}, 4, device="cpu", threads=1)


def settled(ops: ExactBackend, values: list[Weights]) -> dict[str, Any]:
    """The members' sketches as the head receives them."""
    sketches = [
        ops.run("sketch", f"m{i}", {"value": value}, {"size": 128, "seed": 3})[0]["sketch"]
        for i, value in enumerate(values)
    ]
    return {f"sketch{i}": ops.decode(bytes(ops.encode(sketch))) for i, sketch in enumerate(sketches)}


def error(ops: ExactBackend, sketches: dict[str, Any]) -> float:
    return ops.run("spread", "head", sketches, {**{f"m{i}": 1.0 for i in range(len(sketches))}, "exact": 0})[1]["error"]


@pytest.mark.parametrize("alike", [each for each in product((0, 1, 2), repeat=4) if each[0] == 0], ids=str)
def test_the_error_is_exact_whichever_members_hold_equal_values(alike: tuple[int, ...]):
    different = torch.randn(3, 1000, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    rows = torch.stack([different[which] for which in alike])
    ops = backend()
    found = error(ops, settled(ops, [Weights({"w": row.clone()}) for row in rows]))
    assert found == pytest.approx(float((rows - rows.mean(0)).norm(dim=1).max()), rel=1e-12, abs=1e-12)


def test_a_root_that_resumes_from_its_checkpoint_measures_the_same_error_again():
    ops = backend()
    sketches = settled(ops, [Weights({"w": torch.full((1000,), float(i))}) for i in range(3)])
    assert error(ops, sketches) == error(ops, sketches)


def test_an_error_that_cannot_be_exact_fails_instead_of_becoming_a_bound(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(exact_consensus, "MEASURED_BYTES", 0)
    ops = backend()
    first = settled(ops, [Weights({"w": torch.full((1000,), float(i))}) for i in range(4)])
    error(ops, first)
    error(ops, settled(ops, [Weights({"w": torch.full((1000,), float(i))}) for i in range(4, 8)]))
    with pytest.raises(OpError, match="exact consensus error is unknown"):
        error(ops, first)
