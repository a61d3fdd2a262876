"""A small result, and `fogctl predict` asked about it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from fog_common.wire import tensors
from fog_common.wire.api.jobs import CARD, ModelCard
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.torch_weights import Weights, encode
from fog_learning.models import resolve_model
from fog_learning.models.build import build
from support.cli import data_of, error_of, run

WARM = Inputs((2,), (1e8, 0.0), (1.0, 1.0), features=("at", "noise"), classes=("cold", "warm"))


def result(folder: Path, inputs: Inputs = WARM, outputs: int = 2, **card: Any) -> str:
    """A model whose second output (of one: the only) rises with the first input, or the brightness of a picture."""
    model = {"name": "mlp", "hidden": [1]}
    module = build(resolve_model(model, inputs.shape, outputs))
    weights = Weights({name: torch.zeros_like(tensor) for name, tensor in module.state_dict().items()})
    weights["fc1.linear.weight"][0, 0] = 1.0
    weights["fc1.linear.bias"] += 10
    weights["head.linear.weight"][-1, 0] = 1.0
    weights["head.linear.bias"][-1] = -10.0
    text = msgspec.json.encode(ModelCard(job="j", model=model, outputs=outputs, inputs=inputs, **card)).decode()
    file = folder / "j.safetensors"
    file.write_bytes(b"".join(tensors.labelled(encode(weights), {CARD: text})))
    return str(file)


def asked(capsys: pytest.CaptureFixture[str], *words: str | Path) -> dict[str, Any]:
    code, said, _ = run(capsys, "predict", *map(str, words), "--json")
    assert code == 0, said
    return data_of(said)


def refused(capsys: pytest.CaptureFixture[str], *words: str | Path) -> str:
    code, said, _ = run(capsys, "predict", *map(str, words), "--json")
    assert code == 2, said
    return str(error_of(said)["message"])
