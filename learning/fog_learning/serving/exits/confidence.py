"""How sure a side head is of a row; the same where thresholds are measured and where they are used."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray


def confidence(scores: NDArray[Any]) -> NDArray[Any]:
    """(rows,): the largest value of the softmax of (rows, classes) scores; NaN for a row with NaN or infinity as its largest."""
    with np.errstate(invalid="ignore"):
        return np.asarray(1 / np.exp(scores.astype(np.float64) - scores.max(1, keepdims=True)).sum(1))
