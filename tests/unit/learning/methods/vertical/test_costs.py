"""The formulas for a multi-source model's parameters and bytes match its actual tensors."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_learning.core.registry import plan_of
from fog_learning.methods.vertical.costs import joint_sizes, requirements, traffic
from fog_learning.methods.vertical.settings import JointSettings
from fog_learning.models import resolve_model
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from, resolve_method
from support import uncut
from support.inline import InlineRun
from support.reference_network import job_for

VIEWS = {
    "blur": "gaussian_blur",
    "erased": "random_erasure",
    "left": "horizontal_flip",
    "down": "vertical_flip",
    "crop": "random_crop",
}


def leaf(method: dict[str, Any], **model: Any) -> int:
    """Parameters of LEAF's CNN over five sources."""
    job = job_from(
        {
            "name": "leaf",
            "method": method,
            "model": {"name": "leaf_cnn", **model},
            "data": {"name": "emnist-byclass", "views": VIEWS},
        }
    )
    plan = plan_of(job)[1]
    assert isinstance(plan, JointSettings)
    return joint_sizes(job, plan, resolve_model(job.model, (1, 28, 28), 62), 5).parameters


def test_parameter_counts_match_a_calculation_by_hand() -> None:
    narrow = {"channels": [8, 16], "hidden": 128}
    conv, f1, f2 = 8 * 25 + 8 + 16 * 8 * 25 + 16, 784 * 128 + 128, 128 * 62 + 62
    assert leaf({"name": "fpl", "junction": {"before": "f1"}}, **narrow) == 5 * conv + (5 * 784 + 1) * 784 + f1 + f2
    assert leaf({"name": "fpl", "junction": {"before": "f2"}}, **narrow) == 5 * (conv + f1) + (5 * 128 + 1) * 128 + f2
    assert leaf({"name": "split", "before": "f1"}, **narrow) == 5 * conv + 5 * 784 * 128 + 128 + f2
    assert 49e6 < leaf({"name": "fpl", "junction": {"before": "f1"}}) < 57e6


@pytest.mark.thorough
@pytest.mark.parametrize(
    "method",
    [{"junction": {"before": "f1"}}, {"junction": {"before": "c2"}, "stages": ["head"], "share_branches_every": 5}],
)
def test_formulas_match_the_actual_parameters_and_bytes_sent(tmp_path: Path, method: dict[str, Any]) -> None:
    job = job_for("cnn", "sgd", 3, steps=20, **method)
    backend = TorchBackend(
        job, {f"source-{slot}": slot for slot in range(3)}, 3, {"toy": str(uncut.write_toy_data(tmp_path))}, env={}
    )
    inline = InlineRun(job, backend, 3)
    inline.run()
    plan, spec = resolve_method(job)[1], backend.models.spec
    assert isinstance(plan, JointSettings)
    assert joint_sizes(job, plan, spec, 3).parameters == sum(tensor.numel() for tensor in inline.weights().values())
    predicted = traffic(job, plan, spec, list(inline.closed_rounds.values()), None)
    sent = sum(
        inline.sent_bytes[kind]
        for kind in ("Forward", "Backward", "Parameters", "MeanBranch")
        if kind in inline.sent_bytes
    )
    assert predicted is not None
    assert predicted.formula_bytes == pytest.approx(sent, rel=0.02)  # headers of the tensors


def test_junction_auto_offers_every_block_as_an_option() -> None:
    job = job_for("cnn", "sgd", 3, junction={"before": "auto"})
    options = requirements(job, plan_of(job)[1], resolve_model(job.model, None, None), 3, 100)
    assert [option.title for option in options] == [f"sources joined before {block}" for block in ("c2", "f1", "head")]
    assert [option.settings["junction"]["before"] for option in options] == [1, 2, 3]
    with pytest.raises(ConfigError, match="there is no place to join the sources"):
        requirements(job, plan_of(job)[1], resolve_model({"name": "mlp", "hidden": []}, (4,), 2), 3, 100)


@pytest.mark.parametrize(
    ("method", "more"),
    [
        ({"name": "fpl", "junction": {"before": "f1"}}, (5 * 784 + 1) * 784),
        ({"name": "split", "before": "f1"}, 4 * 784 * 128),
    ],
)
def test_joining_the_sources_takes_flops(method: dict[str, Any], more: int) -> None:
    """Two per weight and example: of the junction layer, or of the wider part of the first shared block. In placement
    and in the simulator.
    """
    model = {"name": "leaf_cnn", "channels": [8, 16], "hidden": 128}
    job = job_from(
        {"name": "leaf", "method": method, "model": model, "data": {"name": "emnist-byclass", "views": VIEWS}}
    )
    (described, plan), spec = plan_of(job), resolve_model(model, (1, 28, 28), 62)
    shared = 2 * more + sum(block.flops for block in spec.facts()[2:])
    assert described.segments is not None
    assert described.segments.flops(job, plan, spec, 5)[1] == shared
    (option,) = requirements(job, plan, spec, 5, 100)
    junction = next(phase for phase in option.cycle if phase.role == "junction")
    assert junction.flops + option.beside[0].flops == pytest.approx(3 * 32 * shared, rel=0.08)  # and the optimiser
