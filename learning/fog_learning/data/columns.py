"""The columns of a job whose tables hold more than plain numbers: one vocabulary, what fills a gap, and the width of the model (ADR 60). Pure."""

from __future__ import annotations

from typing import Any

from fog_common.wire.inputs import Inputs


def is_widened(inputs: Inputs | None) -> bool:
    """Whether the model takes another number of values than a raw row has."""
    return inputs is not None and inputs.shape != inputs.raw_shape


def model_for(model: dict[str, Any], inputs: Inputs | None) -> dict[str, Any]:
    """A job's `model` section, whose `input_shape` counts raw columns, with the shape that they have once they are encoded."""
    return model | {"input_shape": list(inputs.shape)} if inputs is not None and is_widened(inputs) else model
