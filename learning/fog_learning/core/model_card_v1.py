"""Reconstructs model cards for results (trained models) of format version 1, without importing torch.

Version 1 stored only the weights, so the description has to be inferred from the shapes of the tensors and the name of
the data set.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count, takewhile
from typing import Any

from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard, Version1Data
from fog_common.wire.data.inputs import Inputs
from fog_learning.data.known import find_known_dataset
from fog_learning.models.layers import Shape


def job_card(job: str, model: dict[str, Any], outputs: int | None, data: Version1Data) -> ModelCard:
    """Describe the model of a job that stored no inputs.

    `outputs` is the model's number of outputs, and `data` what version 1 recorded about the job's data set. The card
    has inputs only if they follow from the name of that data set.
    """
    card = ModelCard(job=job, model=model, outputs=outputs, version1=data)
    inputs = default_inputs(data.name)
    dataset = find_known_dataset(data.name)
    if inputs is None or dataset is None or tuple(model.get("input_shape") or inputs.shape) != inputs.shape:
        return card
    return replace(
        card, outputs=outputs or model.get("classes") or dataset.classes, inputs=replace(inputs, classes=data.classes)
    )


def default_inputs(data: str) -> Inputs | None:
    """Return the inputs of a known data set in its usual files, or None if its scale must be computed from the data."""
    dataset = find_known_dataset(data)
    return None if dataset is None or dataset.scale is None else Inputs(dataset.input_shape, *dataset.scale)


def infer_card_from_shapes(job: str, shapes: Mapping[str, Shape]) -> ModelCard | None:
    """Recognise a built-in model of version 1 by the names and shapes of its tensors. Return None for any other."""
    # A block is a top-level layer. c1, c2 … are convolutional, f1 and fc1 … fully connected, and "head" is the output.
    block_shapes = {
        name.partition(".")[0]: shape
        for name, shape in shapes.items()
        if name.endswith((".linear.weight", ".conv.weight"))
    }
    if any(len(shape) not in (2, 4) for shape in block_shapes.values()):
        return None
    hidden_blocks = list(takewhile(block_shapes.__contains__, (f"fc{layer_number}" for layer_number in count(1))))
    model: dict[str, Any]
    if block_shapes.keys() == {*hidden_blocks, "head"}:
        model = {"name": "mlp", "hidden": [block_shapes[block][0] for block in hidden_blocks]}
    elif block_shapes.keys() == {"c1", "c2", "f1", "head"}:
        model = {
            "name": "cnn",
            "channels": [block_shapes["c1"][0], block_shapes["c2"][0]],
            "kernel": block_shapes["c1"][-1],
            "hidden": block_shapes["f1"][0],
        }
    elif block_shapes.keys() == {"c1", "c2", "f1", "f2", "head"}:
        model = {"name": "lenet5"}
    elif block_shapes.keys() == {"c1", "c2", "f1", "f2"}:
        # The CNN of the LEAF benchmark.
        model = {"name": "leaf_cnn", "hidden": block_shapes["f1"][0]}
    elif {"c1_1", "c5_3", "head"} <= block_shapes.keys():
        model = {"name": "vgg16", "norm": "group" if "c1_1.norm.weight" in shapes else "none"}
    else:
        return None
    output_weight_shape = block_shapes.get("head", block_shapes.get("f2", (0,)))
    return ModelCard(job=job, model=model, outputs=output_weight_shape[0], version1=Version1Data())


def mlp_input_shape(model: Mapping[str, Any], shapes: Mapping[str, Shape]) -> Shape | None:
    """Return the shape of an mlp's examples as one row of values, or None for another model."""
    first_layer_shape = shapes.get("fc1.linear.weight") or shapes.get("head.linear.weight")
    return first_layer_shape[1:] if model.get("name") == "mlp" and first_layer_shape else None
