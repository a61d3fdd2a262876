"""A custom module over several sources trains as the same network does in one piece, and its result loads, predicts and
exports.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.nn import functional as F

import fog_learning
from fog_common.errors import Refused
from fog_common.wire import tensors
from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard, SourceInputs
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.torch_weights import DTYPE_NAMES, encode
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, resolve_model
from fog_learning.models.build import build_module
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import resolve_method
from fog_learning.validation.startable import check_startable
from support import uncut
from support.inline import InlineRun
from support.reference_network import job_for

ALLOWED = ["support.modules", "support.networks"]
FPL, SPLIT = {"name": "fpl", "junction": {"before": "second"}}, {"name": "split", "before": "second"}
Part = Callable[[Any, Tensor], Tensor]
PARTS: dict[str, tuple[Part, Part]] = {
    "Residual": (
        lambda m, x: F.relu(m.stem(x)),
        lambda m, z: m.head(F.relu(m.body(F.max_pool2d(z + F.relu(m.deep(z)), 2).flatten(1)))),
    ),
    "Wrapped": (lambda m, x: m.net[:3](x), lambda m, z: m.net[3:](z)),
    "Pretrained": (
        lambda m, x: F.relu(m.first(x.flatten(1)[:, m.order])),
        lambda m, z: m.third(F.relu(m.second(z))) + m.shift,
    ),
    "Dropping": (lambda m, x: F.relu(m.first(x.flatten(1))), lambda m, z: m.third(F.relu(m.second(z)))),
}
"""Module -> (its branch, its shared part), written out; without dropout."""


def started(folder: Path, module: str, method: dict[str, Any]) -> tuple[JobFile, TorchBackend]:
    job = job_for("mlp", "adam", 2, "float64", steps=4, evaluation="central", round_steps=2)
    job = replace(
        job,
        model={
            "import": module if ":" in module else f"support.modules:{module}",
            "input_shape": [1, 12, 12],
            "classes": 4,
        },
        method={**method, "round_steps": 2},
    )
    check_startable(job)
    return job, TorchBackend(
        job, {"source-0": 0, "source-1": 1}, 2, {"toy": str(uncut.write_toy_data(folder))}, env={}, allow_models=ALLOWED
    )


class OnePiece(nn.Module):
    """Three copies of the module, of which each uses only its part. wide: name and first values of the layer that takes
    concatenated features.
    """

    def __init__(self, name: str, backend: TorchBackend, wide: tuple[str, Tensor] | None) -> None:
        super().__init__()
        self.front, self.rest = PARTS[name]
        self.shared = build_module(backend.models.spec, seed=backend.job.seed, dtype=torch.float64)
        self.branches = nn.ModuleList(copy.deepcopy(self.shared) for _ in range(2))
        self.junction: nn.Linear | None = None
        if wide:
            self.shared.get_parameter(wide[0]).data = wide[1].clone()
            return
        size = self.front(self.shared, torch.zeros(1, 1, 12, 12, dtype=torch.float64)).numel()
        self.junction = nn.Linear(2 * size, size, dtype=torch.float64)
        self.junction.weight.data, self.junction.bias.data = (
            torch.eye(size).repeat(1, 2).double() / 2,
            torch.zeros(size).double(),
        )

    def forward(self, views: list[Tensor]) -> Tensor:
        features = [self.front(branch, x) for branch, x in zip(self.branches, views, strict=True)]
        if self.junction is None:
            return self.rest(self.shared, torch.cat(features, 1))
        return self.rest(
            self.shared, self.junction(torch.cat([z.flatten(1) for z in features], 1)).reshape(features[0].shape)
        )


def result_file(folder: Path, job: JobFile, inline: InlineRun) -> tuple[Path, ModelCard]:
    card = ModelCard(
        job="j",
        model=job.model,
        outputs=4,
        inputs=Inputs((1, 12, 12), (0.0,), (1.0,)),
        sources={"a": SourceInputs(), "b": SourceInputs()},
    )
    (folder / "j.safetensors").write_bytes(
        b"".join(
            tensors.replace_metadata(encode(inline.weights()), {MODEL_CARD_KEY: msgspec.json.encode(card).decode()})
        )
    )
    return folder / "j.safetensors", card


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "method", "wide"),
    [
        ("Residual", {"name": "fpl", "junction": {"before": "deep"}, "stages": ["head"]}, ""),
        ("Wrapped", {"name": "split", "before": "net.3"}, "net.3.weight"),
        ("Pretrained", FPL, ""),
        ("Pretrained", {**SPLIT, "stages": ["third"]}, "second.weight"),
    ],
    ids=str,
)
def test_losses_and_predictions_are_those_of_the_network_in_one_piece(
    tmp_path: Path, module: str, method: dict[str, Any], wide: str
) -> None:
    job, backend = started(tmp_path, module, method)
    inline = InlineRun(job, backend, 2)
    inline.run()
    first = backend.run("segment_init", "junction", {}, {"segment": 0})[0]["weights"]
    network, losses = OnePiece(module, backend, (wide, first[wide]) if wide else None), []
    optimizer = torch.optim.Adam(network.parameters(), lr=job.train.lr)
    for step in range(4):
        batches = [backend.batches.aligned_batch(slot, step, None) for slot in range(2)]
        loss = F.cross_entropy(network([x for x, _, _ in batches]), batches[0][1])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(float(loss.detach()))
    assert inline.measured["loss"] == pytest.approx(losses, rel=1e-10)
    file, _ = result_file(tmp_path, job, inline)
    a, b = torch.randn(2, 5, 1, 12, 12, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    assert torch.allclose(fog_learning.load(file, allow_models=ALLOWED)({"a": a, "b": b}), network([a, b]), atol=1e-9)
    with pytest.raises(Refused, match="opening it runs that code here"):
        fog_learning.load(file)
    assert backend.preflight() == []
    assert backend.layout == tensors.layout(
        (name, DTYPE_NAMES[each.dtype], each.shape) for name, each in inline.weights().items()
    )


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("network", "method"),
    [
        ("Normed", {"name": "split", "before": "features.1"}),
        ("Listed", {"name": "fpl", "junction": {"before": "blocks.1"}}),
    ],
)
def test_a_result_that_was_joined_inside_a_block_answers_as_it_was_evaluated(tmp_path, network, method):
    job, backend = started(tmp_path, f"support.networks:{network}", method)
    assert backend.preflight() == []
    inline = InlineRun(job, backend, 2)
    numbers = inline.run().numbers
    file, _ = result_file(tmp_path, job, inline)
    (a, y), (b, _) = (backend.rows.held_out(slot).take(slice(None)) for slot in range(2))
    outputs = fog_learning.load(file, allow_models=ALLOWED)({"a": a, "b": b}).detach()
    assert numbers["rated_loss"] == pytest.approx(float(F.cross_entropy(outputs, y)), rel=1e-10)
    counters = [int(tensor) for name, tensor in inline.weights().items() if name.endswith("num_batches_tracked")]
    assert counters == ([4] * 4 if network == "Normed" else [])


@pytest.mark.thorough
def test_a_result_with_the_constants_that_version_0_3_stored_loads(tmp_path):
    job, backend = started(tmp_path, "Constants", FPL)
    inline = InlineRun(job, backend, 2)
    inline.run()
    weights, x = inline.weights(), torch.ones(1, 1, 12, 12, dtype=torch.float64)
    assert weights["branches.1.scale"].all(), "a non-persistent buffer is stored with its values"
    expected = fog_learning.load(result_file(tmp_path, job, inline)[0], allow_models=ALLOWED)({"a": x, "b": x})
    del weights["third.unused"]
    weights["lifted_tensor_0"] = torch.zeros(())
    inline.weights = lambda: weights
    loaded = fog_learning.load(result_file(tmp_path, job, inline)[0], allow_models=ALLOWED)
    assert torch.equal(loaded({"a": x, "b": x}), expected)


@pytest.mark.slow
@pytest.mark.parametrize("method", [FPL, SPLIT], ids=str)
def test_dropout_repeats_after_a_crash_and_is_off_in_evaluation_and_export(
    tmp_path: Path, method: dict[str, Any]
) -> None:
    from fog_learning.serving.export.module import write_multi_source_module
    from fog_learning.serving.export.probe import ProbeSession
    from fog_learning.serving.export.result import build_result_model

    job, backend = started(tmp_path, "Dropping", method)
    calm, crashing = InlineRun(job, backend, 2), InlineRun(job, backend, 2)
    numbers = calm.run().numbers
    while len(crashing.measured.get("loss", ())) < 3:
        crashing.step()
    crashing.restart("junction")
    crashing.run()
    assert all(torch.equal(each, crashing.weights()[name]) for name, each in calm.weights().items())
    file, card = result_file(tmp_path, job, calm)
    (a, y), (b, _) = (backend.rows.held_out(slot).take(slice(None)) for slot in range(2))
    outputs = fog_learning.load(file, allow_models=ALLOWED)({"a": a, "b": b}).detach()
    assert numbers["rated_loss"] == pytest.approx(float(F.cross_entropy(outputs, y)), rel=1e-10)
    model = build_result_model(
        file.read_bytes(), card, write_multi_source=partial(write_multi_source_module, card, ALLOWED)
    )
    made = ProbeSession(model.proto.SerializeToString()).run({"a": a.float().numpy(), "b": b.float().numpy()})[0]
    np.testing.assert_allclose(made, outputs.numpy(), atol=1e-5)
    with pytest.raises(Refused, match="only a node with torch can export"):
        build_result_model(file.read_bytes(), card)


@pytest.mark.parametrize(
    "method", [{"name": "fpl", "junction": {"before": "fc2"}}, {"name": "split", "before": "fc2"}], ids=str
)
def test_placement_costs_of_a_custom_module_equal_those_of_a_built_in_model(method: dict[str, Any]) -> None:
    job = replace(job_for("mlp", "sgd", 2), method={**method, "stages": ["head"]})
    (descriptor, plan), spec = resolve_method(job), resolve_model(job.model, None, None)
    measured = ModelSpec("own:Net", spec.input_shape, spec.classes, factory="own:Net", told=spec.facts())
    (default,), (custom,) = (descriptor.demands(job, plan, each, 2, 40) for each in (spec, measured))  # type: ignore[misc]
    assert [phase.bytes for phase in custom.cycle] == [phase.bytes for phase in default.cycle]
    assert [phase.flops for phase in custom.cycle] == pytest.approx([phase.flops for phase in default.cycle], rel=0.01)


@pytest.mark.parametrize(
    ("module", "method", "message"),
    [
        (
            "Residual",
            {"name": "fpl", "junction": {"before": "neck"}},
            "the model has no block 'neck'; it has stem, deep, body, head",
        ),
        (
            "Tied",
            {"name": "fpl", "junction": {"before": "third"}},
            "second.weight is used on both sides, which only fcddt allows; the nearest cut that works is between first",
        ),
        pytest.param(
            "Skipping",
            {"name": "fpl", "junction": {"before": "third"}},
            "sources can be joined only at one; the nearest cut that works is between first and second",
            marks=pytest.mark.thorough,
        ),
        pytest.param(
            "Residual",
            {"name": "split", "before": "deep"},
            "block deep of model support.modules:Residual cannot be widened",
            marks=pytest.mark.slow,
        ),
    ],
    ids=str,
)
def test_the_preflight_explains_why_a_module_cannot_be_joined_at_a_block(
    tmp_path: Path, module: str, method: dict[str, Any], message: str
) -> None:
    (problem,) = started(tmp_path, module, method)[1].preflight()
    assert message in problem
