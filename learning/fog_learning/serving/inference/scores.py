"""Converts a served classifier's scores to probabilities and confidences. Needs only numpy.

Scores have one row for each example and one column for each class. They may be logits or already probabilities.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from msgspec import UNSET, UnsetType
from numpy.typing import NDArray


def are_probabilities(scores: NDArray[Any]) -> bool:
    """Whether each row of (rows, classes) has no negative value and sums to 1, within the rounding of its dtype."""
    if scores.dtype.kind != "f":
        return False
    tolerance = 4e-3 if scores.dtype == np.float16 else 1e-4
    return bool((scores >= -tolerance).all() and (np.abs(scores.sum(1, dtype=float) - 1) <= tolerance).all())


def class_probabilities(scores: NDArray[Any], declared: bool | UnsetType) -> NDArray[Any]:
    """Return float64 probabilities for (rows, classes) scores.

    `declared` says whether the scores are probabilities already. If it is UNSET, that is inferred from the values.
    """
    is_probabilities = are_probabilities(scores) if declared is UNSET else declared
    return scores.astype(float) if is_probabilities else softmax(scores)


def softmax(scores: NDArray[Any]) -> NDArray[Any]:
    """Return the float64 softmax of each row. Log-probabilities give back the probabilities."""
    with np.errstate(all="ignore"):
        exponentials = np.exp(scores.astype(float) - scores.max(1, keepdims=True))
        probabilities: NDArray[Any] = exponentials / exponentials.sum(1, keepdims=True)
    return probabilities


def confidence(scores: NDArray[Any]) -> NDArray[Any]:
    """Return the largest softmax probability of each row of (rows, classes) scores.

    The result is NaN for a row whose largest score is NaN or infinite.
    """
    # After subtracting the largest score, the softmax's numerator for that class is exp(0) = 1.
    with np.errstate(invalid="ignore"):
        return np.asarray(1 / np.exp(scores.astype(np.float64) - scores.max(1, keepdims=True)).sum(1))
