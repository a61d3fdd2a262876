"""Small results and their exports, made without torch and without a job."""

from __future__ import annotations

from typing import Any

import msgspec

from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.models import resolve_model
from fog_learning.models.initial_weights import initial_weights
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source


def with_card(weights: dict[str, Any], card: ModelCard) -> bytes:
    return bytes(Arrays(weights).encode({MODEL_CARD_KEY: msgspec.json.encode(card).decode()}))


def small_result(
    seed: int = 0,
    shape: tuple[int, ...] = (4,),
    classes: tuple[str, ...] = ("a", "b", "c"),
    dtype: str = "float32",
    **fields: Any,
) -> bytes:
    """JOB.safetensors of an untrained model. fields: of the card, such as model={"name": "cnn"}, or scale="per_node" with scales={node: Scale}."""
    inputs = Inputs(shape, (0.5,), (2.0,), classes=classes)
    card = ModelCard(
        **{"job": "small", "model": {"name": "mlp", "hidden": [8]}, "outputs": len(classes), "inputs": inputs, **fields}
    )
    weights = initial_weights(resolve_model(card.model, shape, card.outputs), seed=seed)
    return with_card({name: array.astype(dtype) for name, array in weights.items()}, card)


def small_export(seed: int = 0, **options: Any) -> ExportFiles:
    """The export of `small_result`; by default `input` FP32 (B, 4) -> `output` FP32 (B, 3)."""
    return export_source(small_result(seed, **options))


def run_export(files: ExportFiles, **values: Any) -> Any:
    """The first output for these inputs; the chain of the blocks must give the same bits."""
    full_output = ProbeSession(files.full_model_bytes).run(values)[0]
    block_output = full_output
    for block in files.export.blocks.values():
        session = ProbeSession(files.contents[block.digest])
        block_output = values[session.outputs[0].name] = session.run(values)[0]
    assert block_output.tobytes() == full_output.tobytes()
    return full_output
