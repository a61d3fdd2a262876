"""The result of a job with `method.layers`.

It is a full model if the other blocks are frozen. Otherwise an error says where to find each node's model.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import foglearn
from fog_common.errors import ConfigError
from fog_learning.core.arrays import Arrays
from support.exported import run_export
from support.exporting import ExportFleet

MODULE = "support.frozen_heads"
ROWS = torch.arange(128.0).reshape(2, 1, 8, 8) % 16


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ExportFleet:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    return ExportFleet(monkeypatch, allow_models=(MODULE,))


def train(fleet: ExportFleet, model: dict[str, Any], **sections: Any) -> None:
    fleet.train(
        method={"name": "fedavg", "layers": ["head"], "local_steps": 2},
        model=model,
        evaluation={"where": "none"},
        seed=3,
        **sections,
    )
    fleet.run_command("job result m")


def load(**options: Any) -> nn.Module:
    return foglearn.load("m.safetensors", allow_models=[MODULE], **options)


def write_base(file: str, value: float) -> None:
    Path(file).write_bytes(Arrays({"base.1.weight": np.full((8, 64), value, "f4")}).encode())


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_a_head_on_a_frozen_base_is_the_model_of_every_node(fleet: ExportFleet, dtype: str):
    train(fleet, {"import": f"{MODULE}:Net"}, own_models={"to": "result"}, train={"rounds": 1, "dtype": dtype})
    assert torch.equal(load()(ROWS), load(node="node-2")(ROWS))


def test_a_base_from_a_file_is_named_and_checked(fleet: ExportFleet):
    write_base("base.safetensors", 0.25)
    train(fleet, {"import": f"{MODULE}:Net", "weights": "base"})
    assert (load().model.base[1].weight == 0.25).all()
    Path("base.safetensors").rename("moved")
    with pytest.raises(ConfigError, match=r"weights=\{'base': PATH\}"):
        load()
    assert (load(weights={"base": "moved"}).model.base[1].weight == 0.25).all()
    write_base("other", 0.5)
    with pytest.raises(ConfigError, match="was trained on the frozen base"):
        load(weights={"base": "other"})


@pytest.mark.parametrize(
    "model",
    [{"name": "mlp"}, {"import": f"{MODULE}:Net", "arguments": {"statistics": True}}],
    ids=["trained", "statistics"],
)
def test_if_the_nodes_models_differ_the_error_says_where_to_find_them(fleet: ExportFleet, model: dict[str, Any]):
    train(fleet, model)
    for options in ({}, {"node": "node-1"}):
        with pytest.raises(
            ConfigError, match=r"own_models: \{to: result\}.*models/JOB\.safetensors in its agent's state folder"
        ):
            load(**options)


@pytest.mark.slow
def test_the_export_has_the_frozen_base(fleet: ExportFleet):
    train(fleet, {"import": f"{MODULE}:Net"})
    fleet.run_command("model export m --precision float32")
    np.testing.assert_allclose(run_export(fleet.files("float32"), input=ROWS.numpy()), load()(ROWS).detach(), atol=1e-5)
