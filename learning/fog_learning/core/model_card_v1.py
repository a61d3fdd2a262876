"""Cards for results of format version 1, which stored bare weights and no description of their inputs. Torch-free."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count, takewhile
from typing import Any

from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard, Version1Data
from fog_common.wire.data.inputs import Inputs
from fog_learning.data.known import known
from fog_learning.models.layers import Shape


def job_card(job: str, model: dict[str, Any], outputs: int | None, data: Version1Data) -> ModelCard:
    """Describe the model of a job that stored no inputs. The card has inputs only if they follow from the name of its data set."""
    card = ModelCard(job=job, model=model, outputs=outputs, version1=data)
    inputs, entry = usual_inputs(data.name), known(data.name)
    if inputs is None or entry is None or tuple(model.get("input_shape") or inputs.shape) != inputs.shape:
        return card
    return replace(card, outputs=outputs or model.get("classes") or entry.classes, inputs=replace(inputs, classes=data.classes))


def usual_inputs(data: str) -> Inputs | None:
    """Return the inputs of a known data set in its usual files, or None if its scale is measured."""
    entry = known(data)
    return None if entry is None or entry.scale is None else Inputs(entry.input_shape, *entry.scale)


def weights_card(job: str, shapes: Mapping[str, Shape]) -> ModelCard | None:
    """Recognise a model of the zoo of version 1 by the names and shapes of its tensors; return None for other weights."""
    weights = {name.partition(".")[0]: shape for name, shape in shapes.items() if name.endswith((".linear.weight", ".conv.weight"))}
    if any(len(shape) not in (2, 4) for shape in weights.values()):
        return None
    hidden = list(takewhile(weights.__contains__, (f"fc{number}" for number in count(1))))
    model: dict[str, Any]
    if weights.keys() == {*hidden, "head"}:
        model = {"name": "mlp", "hidden": [weights[block][0] for block in hidden]}
    elif weights.keys() == {"c1", "c2", "f1", "head"}:
        model = {"name": "cnn", "channels": [weights["c1"][0], weights["c2"][0]], "kernel": weights["c1"][-1], "hidden": weights["f1"][0]}
    elif weights.keys() == {"c1", "c2", "f1", "f2", "head"}:
        model = {"name": "lenet5"}
    elif weights.keys() == {"c1", "c2", "f1", "f2"}:
        model = {"name": "leaf_cnn", "hidden": weights["f1"][0]}
    elif {"c1_1", "c5_3", "head"} <= weights.keys():
        model = {"name": "vgg16", "norm": "group" if "c1_1.norm.weight" in shapes else "none"}
    else:
        return None
    return ModelCard(job=job, model=model, outputs=weights.get("head", weights.get("f2", (0,)))[0], version1=Version1Data())


def flat_shape(model: Mapping[str, Any], shapes: Mapping[str, Shape]) -> Shape | None:
    """Return the shape of an mlp's examples as one row of values, or None for another model."""
    first = shapes.get("fc1.linear.weight") or shapes.get("head.linear.weight")
    return first[1:] if model.get("name") == "mlp" and first else None
