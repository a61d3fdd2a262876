"""What the converters from torch and scikit-learn to ONNX return.

They run in the process of a Learner, when its model is exported for serving.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from fog_learning.training.learner import Arrays

MISSING_PACKAGE_PREFIX: Final = "the Learner's environment lacks"
"""The start of an error about a missing package, which is not a fault in the Learner's code."""


@dataclass
class ConvertedModel:
    """An ONNX model, with test cases that it must reproduce."""

    proto: Any
    """An onnx.ModelProto."""
    test_cases: dict[str, Arrays] = field(default_factory=dict)
    """The inputs and the expected outputs of each test case, by its title."""
    flops: float = 0.0
    """The FLOPs of one example, or 0 if unknown."""
    notes: list[str] = field(default_factory=list)
    """Notes for the user on parts of the model that are not served. They contain no training data."""
    features: list[str] = field(default_factory=list)
    """The names of the input's columns, if the converter knows them."""
