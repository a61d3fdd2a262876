"""What the converter of each library returns, and how it reports a missing package. Runs in the Learner's process."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from fog_learning.training.learner import Arrays

MISSING_PACKAGE_PREFIX: Final = "the Learner's environment lacks"
"""Begins an error that is no fault of the Learner's code."""


@dataclass
class ConvertedModel:
    """A model as ONNX, with what it has to answer."""

    proto: Any
    test_cases: dict[str, Arrays] = field(default_factory=dict)
    """The inputs and the expected outputs of each trial, by its title."""
    flops: float = 0.0
    notes: list[str] = field(default_factory=list)
    """What of the model is not served. They hold nothing from the rows."""
    features: list[str] = field(default_factory=list)
