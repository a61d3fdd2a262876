"""How many rows a slow node's batches have. A Learner's own Python imports this too, so it needs no library.

The limits are those at which one slow node of four costs less than a point of accuracy (ADR 109).
"""

from __future__ import annotations

from math import sqrt
from typing import Any, Final

MIN_BATCH_ROWS: Final = 4
MIN_BATCH_NORM_ROWS: Final = 8
MAX_CALM_RATE: Final = 0.2
"""Above this learning rate, with momentum counted in, the noise of small batches shows in the result."""


def batch_rows(batch_size: int, share: float, module: Any = None) -> int:
    """Return the rows of a batch at this share. A torch `module` with BatchNorm gets enough for its statistics."""
    has_batch_norm = module is not None and any(hasattr(layer, "running_mean") for layer in module.modules())
    return min(batch_size, max(round(share * batch_size), MIN_BATCH_NORM_ROWS if has_batch_norm else 1))


def calm_lr(sgd_lr: float, momentum: float, share: float) -> float:
    """Return the learning rate of SGD on smaller batches.

    A rate above MAX_CALM_RATE falls towards it, but no further than to where the noise is that of full batches.
    """
    return max(sgd_lr * sqrt(share), min(sgd_lr, MAX_CALM_RATE * (1 - momentum)))


def min_safe_share(batch_size: int, sgd_lr: float | None, momentum: float = 0.0, module: Any = None) -> float:
    """Return the smallest share that keeps the accuracy.

    `sgd_lr` is None unless a step is proportional to the gradient. Adam and clipping shorten a step for its noise, so
    a node with small batches would count for less.
    """
    share = 1 / 2 if sgd_lr is None else 1 / 4 if sgd_lr > MAX_CALM_RATE * (1 - momentum) else 1 / 8
    return batch_rows(batch_size, max(share, MIN_BATCH_ROWS / batch_size), module) / batch_size
