"""Builds small models for tests of export and serving, without torch and without running a job.

A result is the safetensors file that a training job produces. Its metadata holds a model card, which describes the
architecture and the inputs. An export is the same model as ONNX files, both in full and cut into blocks of layers.
"""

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
    """Return the bytes of a result with these weights and this card."""
    return bytes(Arrays(weights).encode({MODEL_CARD_KEY: msgspec.json.encode(card).decode()}))


def small_result(
    seed: int = 0,
    shape: tuple[int, ...] = (4,),
    classes: tuple[str, ...] = ("a", "b", "c"),
    dtype: str = "float32",
    **fields: Any,
) -> bytes:
    """Return the result of an untrained model.

    `fields` go to the card, for example `model={"name": "cnn"}`, or `scale="per_node"` with `scales={node: Scale}`.
    """
    inputs = Inputs(shape, (0.5,), (2.0,), classes=classes)
    card = ModelCard(
        **{"job": "small", "model": {"name": "mlp", "hidden": [8]}, "outputs": len(classes), "inputs": inputs, **fields}
    )
    weights = initial_weights(resolve_model(card.model, shape, card.outputs), seed=seed)
    return with_card({name: array.astype(dtype) for name, array in weights.items()}, card)


def small_export(seed: int = 0, **options: Any) -> ExportFiles:
    """Export `small_result`. By default it maps `input` (batch, 4) to `output` (batch, 3), both in float32."""
    return export_source(small_result(seed, **options))


def run_export(files: ExportFiles, **values: Any) -> Any:
    """Return the full model's first output for these inputs, and check that its blocks in turn give the same bits."""
    full_output = ProbeSession(files.full_model_bytes).run(values)[0]
    block_output = full_output
    for block in files.export.blocks.values():
        session = ProbeSession(files.contents[block.digest])
        values |= zip((spec.name for spec in session.outputs), session.run(values), strict=True)
        block_output = values[session.outputs[0].name]
    assert block_output.tobytes() == full_output.tobytes()
    return full_output
