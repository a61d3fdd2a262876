"""Results of `ridge` and `kmeans` with chosen weights, for tests of what happens after training."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.anomalies import Threshold
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.core.model_card import result_metadata
from fog_learning.models import resolve_model


def sums_card(name: str, inputs: Inputs, outputs: int = 3, threshold: float = 1.0, **model: Any) -> ModelCard:
    keys: dict[str, Any] = {"loss": "mse" if inputs.target_shift else "cross_entropy", "outputs": outputs}
    if name == "kmeans":
        keys = {"loss": "reconstruction", "outputs": 1, "threshold": Threshold(threshold, 0.01, 8)}
    return ModelCard(job="j", model={"name": name, **model}, inputs=inputs, **keys)


def random_weights(card: ModelCard) -> dict[str, Any]:
    rng = np.random.default_rng(0)
    shapes = resolve_model(card.model, card.inputs.shape, card.outputs).parameter_shapes()
    return {name: rng.normal(size=shape) / shape[-1] ** 0.5 for name, shape in shapes.items()}


def result_bytes(card: ModelCard, weights: dict[str, Any] | None = None) -> bytes:
    return bytes(Arrays(weights or random_weights(card)).encode(result_metadata(card)))


def write_sums_result(folder: Path, card: ModelCard, weights: dict[str, Any] | None = None) -> Path:
    file = folder / "j.safetensors"
    file.write_bytes(result_bytes(card, weights))
    return file
