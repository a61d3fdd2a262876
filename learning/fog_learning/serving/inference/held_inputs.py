"""Lets a source send the same inputs again without the model computing them again (ADR 103)."""

from __future__ import annotations

from typing import Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from fog_learning.serving.inference.messages import InferTensors, RunResult


class HeldInputs:
    """While this object lives, each loaded model computes these very tensors only once.

    Equal tensors from any other client are computed as usual.
    """

    def __init__(self, inputs: InferTensors) -> None:
        self.inputs = inputs
        self.results: WeakKeyDictionary[object, RunResult] = WeakKeyDictionary()
        """By the session that has given each."""
        _held[id(inputs[0].data)] = self


_held: Final[WeakValueDictionary[int, HeldInputs]] = WeakValueDictionary()


def held_inputs(inputs: InferTensors) -> HeldInputs | None:
    held = _held.get(id(inputs[0].data))
    return held if held and held.inputs == inputs else None
