"""What the converter of each library returns. Runs in the Learner's process."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from fog_learning.training.learner import Arrays


@dataclass
class Converted:
    """A model as ONNX, with what it has to answer."""

    proto: Any
    trials: dict[str, Arrays] = field(default_factory=dict)
    """The inputs and the expected outputs of each trial, by its title."""
    flops: float = 0.0
    notes: list[str] = field(default_factory=list)
    """What of the model is not served. They hold nothing from the rows."""
    features: list[str] = field(default_factory=list)
