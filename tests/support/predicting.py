"""Helpers for tests of `fogctl predict`, which applies a trained model to the inputs in a file."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from fog_common.wire import tensors
from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.torch_weights import Weights, encode
from fog_learning.models import resolve_model
from fog_learning.models.build import build_module
from support.cli import data_of, error_of, run

WARM_COLD_INPUTS = Inputs((2,), (1e8, 0.0), (1.0, 1.0), features=("at", "noise"), classes=("cold", "warm"))


def write_result(folder: Path, inputs: Inputs = WARM_COLD_INPUTS, outputs: int = 2, **card: Any) -> str:
    """Write a safetensors file like the result of a training job, and return its path.

    The model's last output rises with its first input value. `card` holds further fields of the model card, which is
    the description of the model in the file's metadata.
    """
    model = {"name": "mlp", "hidden": [1]}
    module = build_module(resolve_model(model, inputs.shape, outputs))
    weights = Weights({name: torch.zeros_like(tensor) for name, tensor in module.state_dict().items()})
    weights["fc1.linear.weight"][0, 0] = 1.0
    weights["fc1.linear.bias"] += 10
    weights["head.linear.weight"][-1, 0] = 1.0
    weights["head.linear.bias"][-1] = -10.0
    text = msgspec.json.encode(ModelCard(job="j", model=model, outputs=outputs, inputs=inputs, **card)).decode()
    file = folder / "j.safetensors"
    file.write_bytes(b"".join(tensors.replace_metadata(encode(weights), {MODEL_CARD_KEY: text})))
    return str(file)


def predict(capsys: pytest.CaptureFixture[str], *arguments: str | Path) -> dict[str, Any]:
    """Run the command, which must succeed, and return the `data` of its JSON output."""
    code, output, _ = run(capsys, "predict", *map(str, arguments), "--json")
    assert code == 0, output
    return data_of(output)


def predict_error(capsys: pytest.CaptureFixture[str], *arguments: str | Path) -> str:
    """Run the command, which must reject its input, and return the error message."""
    code, output, _ = run(capsys, "predict", *map(str, arguments), "--json")
    assert code == 2, output
    return str(error_of(output)["message"])
