"""Finds the parts of a training batch that are a torch module's inputs, as an example for exporting it to ONNX.

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, Final

from torch import Tensor, nn

TARGET_KEYS: Final = ("label", "labels", "target", "targets", "start_positions", "end_positions", "next_sentence_label")
"""Batch keys that transformers models and object detectors take only to compute a loss."""


class ForwardSignature:
    """The parameters of a module's `forward`."""

    def __init__(self, module: nn.Module) -> None:
        try:
            parameters = list(inspect.signature(module.forward).parameters.values())
        except ValueError:  # compiled code has no signature, so use the generic one, without `self`
            parameters = list(inspect.signature(nn.Module.__call__).parameters.values())[1:]
        self.positional = [
            parameter.name
            for parameter in parameters
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
        ]
        self.keywords = [
            parameter.name
            for parameter in parameters
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
        ]
        self.required = [
            parameter.name
            for parameter in parameters
            if parameter.default is parameter.empty and parameter.name in (*self.positional, *self.keywords)
        ]
        self.takes_any_position = any(parameter.kind == parameter.VAR_POSITIONAL for parameter in parameters)
        self.takes_any_keyword = any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters)


def batch_inputs(module: nn.Module, batch: Any) -> Any:
    """Return a batch without its targets. Of a tuple, that is as many entries as `forward` requires."""
    required = ForwardSignature(module).required
    if isinstance(batch, Mapping):
        return {key: value for key, value in batch.items() if key not in TARGET_KEYS or key in required}
    if not isinstance(batch, tuple | list) or not batch:
        return batch
    first = batch[0]
    if isinstance(first, Mapping):
        return batch_inputs(module, first)
    if isinstance(first, Tensor) and len(required) > 1:
        return tuple(batch[: len(required)])
    is_equal_length_lists = len(batch) > 1 and all(
        isinstance(part, tuple | list) and len(part) == len(first) for part in batch
    )
    if is_equal_length_lists and len(required) == 1 and first and isinstance(first[0], Tensor):
        # An object detector's batch is ([images], [targets]). Its `forward` iterates over the images, so a tensor that
        # holds only the first image can stand in for the list.
        return first[0][None]
    return first
