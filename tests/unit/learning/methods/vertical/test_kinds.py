"""Sources with data and a model of their own: pictures and sensor readings of the same events train one model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.functional import cross_entropy

from fog_common.errors import ConfigError
from fog_learning.job.sections import JobFile
from fog_learning.methods.vertical.ops.training import vertical_model_of
from fog_learning.models.joint import build_joint_network
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support import mixed_sources
from support.few import tiered_cases
from support.inline import InlineRun
from support.uncut import STEPS, TOLERANCES, max_relative_error

SLOTS = {f"source-{slot}": slot for slot in range(3)}


def backend_of(job: JobFile, folder: Path) -> TorchBackend:
    return TorchBackend(job, SLOTS, 3, mixed_sources.write_data_sets(folder), env={})


def trained(job: JobFile, backend: TorchBackend) -> list[float]:
    """Losses of the same network in one process, on the same batches, by torch's own optimiser."""
    module = build_joint_network(vertical_model_of(backend).spec, backend.dtype)
    first = {
        f"branches.{slot}.{name}": each
        for slot in range(3)
        for name, each in _first(backend, "branch_init", slot=slot).items()
    }
    module.load_state_dict(first | _first(backend, "segment_init", segment=0))
    optimizer, ids, losses = torch.optim.Adam(module.parameters(), lr=job.train.lr), _every(backend), []
    for step in range(job.train.rounds * 10):
        batches = [backend.batches.aligned_batch(slot, step, ids) for slot in range(3)]
        features = module.get_submodule("branches")({slot: x for slot, (x, _, _) in enumerate(batches)})
        masked = {slot: z * batches[slot][2].reshape(-1, *(1,) * (z.dim() - 1)) for slot, z in features.items()}
        output = masked
        for name, part in module.named_children():
            output = output if name == "branches" else part(output)
        loss = cross_entropy(output, torch.stack([y for _, y, _ in batches]).amax(0))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(float(loss.detach()))
    return losses


def _first(backend: TorchBackend, op: str, **numbers: int) -> dict[str, torch.Tensor]:
    return dict(backend.run(op, "", {}, numbers)[0]["weights"])


def _every(backend: TorchBackend) -> torch.Tensor:
    return torch.cat([backend.rows.ids(slot) for slot in range(3)]).unique()


@pytest.mark.parametrize("dtype", tiered_cases(["float32", "float64"], 0, 1))
def test_losses_are_those_of_one_process(tmp_path: Path, dtype: str) -> None:
    train = {
        "rounds": STEPS[dtype] // 10,
        "batch_size": 24,
        "optimizer": "adam",
        "lr": 1e-4 if dtype == "float32" else 0.001,
        "dtype": dtype,
    }
    job = job_from(mixed_sources.spec(train=train))
    inline = InlineRun(job, backend_of(job, tmp_path), 3)
    inline.run()
    assert max_relative_error(inline.measured["loss"], trained(job, backend_of(job, tmp_path))) < TOLERANCES[dtype]
    shapes = {name: tuple(tensor.shape) for name, tensor in inline.weights().items()}
    assert shapes["branches.0.c1.conv.weight"][:2] == (4, 1)
    assert shapes["branches.2.fc1.linear.weight"] == (12, 6)
    assert shapes["junction.columns.2"][1] == 8, "the features of the floor are those before its model's last block"


def test_each_data_set_is_scaled_by_its_own_rows(tmp_path: Path) -> None:
    backend = backend_of(job_from(mixed_sources.spec()), tmp_path)
    assert backend.preflight() == []
    summary = backend.examples
    assert summary is not None
    assert [(each.data, each.shape, sorted(each.rows)) for each in (summary, *summary.other_datasets)] == [
        ("", (1, 12, 12), [0, 1]),
        ("readings", (6,), [2]),
    ]
    for slot in range(3):
        rows = backend.rows.train(slot)
        x, _ = rows.take(slice(None))
        assert abs(float(x.mean())) < 0.15
        assert float(x.std()) == pytest.approx(1, abs=0.1)


FLOOR = {"data": "readings", "model": mixed_sources.FLOOR_MODEL}


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (
            {"views": {"a": "none", "b": {"data": "readings"}}},
            "data.views.b.model: each node has its own readings, so the model's shape cannot be read from the data",
        ),
        ({"views": {"a": "none", "b": {"model": {"name": "mpl"}}}}, "data.views.b.model.name 'mpl' is unknown"),
        (
            {"views": {"a": "none", "b": {"model": {"name": "mlp", "weights": "w"}}}},
            "data.views.b.model.weights: a source runs the first blocks of a built-in model",
        ),
        (
            {"views": {"a": {"data": "pictures"}, "b": FLOOR}},
            "data.views.a.data: all sources see pictures unless they name another",
        ),
        (
            {"views": {"b": FLOOR}},
            "data.views: no source sees pictures with the job's model, whose last blocks all sources share",
        ),
        (
            {"views": {"a": "none", "b": FLOOR}, "scale": {"shift": [1.0], "divide": [2.0]}},
            "data.scale: fixed numbers fit only one data set, but the sources see several",
        ),
        (
            {"views": {"a": {"node": "pi-1"}, "b": FLOOR}},
            "data.views: name a different node for each source, or no nodes at all",
        ),
        (
            {"views": {"a": {"node": "pi-1"}, "b": {**FLOOR, "node": "pi-1"}}},
            "data.views: name a different node for each source",
        ),
    ],
)
def test_an_invalid_source_is_refused_in_the_job_file(data: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as refused:
        job_from(mixed_sources.spec(data={"name": "pictures", "local": True, **data}))
    assert message in str(refused.value)


def test_settings_that_do_not_fit_sources_with_different_models_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="share_branches_every: the sources have blocks of different shapes"):
        job_from(mixed_sources.spec(method={"name": "fpl", "share_branches_every": 5}))
    job = job_from(mixed_sources.spec(method={"name": "split", "before": "c2"}))
    assert (
        "which cannot be concatenated; join them after the last convolution" in backend_of(job, tmp_path).preflight()[0]
    )
    bare = {"a": "none", "b": "none", "c": {"data": "readings", "model": {**mixed_sources.FLOOR_MODEL, "hidden": []}}}
    backend = backend_of(
        job_from(mixed_sources.spec(data={"name": "pictures", "local": True, "views": bare})), tmp_path
    )
    assert "none of them would run on its source" in backend.preflight()[0]
