"""The optimiser of a detector's head, which gets far in the few steps of a round and keeps nothing between rounds.

It follows Muon (Jordan and others, 2024): the step for a hidden layer is its averaged gradient with all singular values
set to about 1, so that rare features are learnt as fast as common ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from fog_learning.models.boxes import Array
from fog_learning.models.detector import WEIGHT_PREFIX

MOMENTUM: Final = 0.7
HIDDEN_RATE: Final = 10.0
"""The singular values of a hidden layer's step, as a multiple of the learning rate."""
OUTPUT_RATE: Final = 0.3
"""The root mean square of the step of the last layer and of a bias, as a multiple of the learning rate."""
NEWTON_SCHULZ: Final = (3.4445, -4.775, 2.0315)
"""The coefficients of x, x³ and x⁵ in a polynomial that takes singular values to about 1 when it is repeated."""
NEWTON_SCHULZ_STEPS: Final = 5
TINY: Final = 1e-12


class Optimiser:
    """Changes `weights` in place."""

    def __init__(self, weights: dict[str, Array]) -> None:
        self._weights = weights
        self._means = {name: np.zeros_like(values) for name, values in weights.items()}

    def step(self, gradients: Mapping[str, Array], rate: float) -> None:
        for name, gradient in gradients.items():
            mean = self._means[name]
            mean *= MOMENTUM
            mean += gradient
            direction = MOMENTUM * mean + gradient
            direction /= float(np.linalg.norm(direction)) + TINY
            if direction.ndim > 1 and name != f"{WEIGHT_PREFIX}output.weight":
                self._weights[name] -= rate * HIDDEN_RATE * _orthogonalised(direction)
            else:
                # The tensor is scaled as a whole, so the weights of a class that this node lacks hardly move.
                self._weights[name] -= rate * OUTPUT_RATE * direction.size**0.5 * direction


def _orthogonalised(kernel: Array) -> Array:
    """Bring the singular values of a kernel, whose norm is at most 1, near to 1."""
    linear, cubic, quintic = NEWTON_SCHULZ
    matrix = kernel.reshape(len(kernel), -1)
    # The polynomial is applied to the small Gram matrix, so that the wide one is multiplied only twice.
    gram = matrix @ matrix.T
    product = identity = np.eye(len(gram), dtype=gram.dtype)
    for _ in range(NEWTON_SCHULZ_STEPS):
        factor = linear * identity + cubic * gram + quintic * gram @ gram
        gram = factor @ gram @ factor
        product = factor @ product
    return np.asarray(product @ matrix).reshape(kernel.shape)
