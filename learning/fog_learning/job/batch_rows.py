"""How many rows a slow node's batches have. A Learner's own Python imports this too, so it needs no library."""

from __future__ import annotations

from typing import Any, Final

MIN_BATCH_ROWS: Final = 4
MIN_BATCH_NORM_ROWS: Final = 8
"""The smallest batches that cost less than a point of accuracy, without and with BatchNorm."""


def batch_rows(batch_size: int, share: float, module: Any = None) -> int:
    """Return the rows of a batch at this share. A torch `module` with BatchNorm gets enough for its statistics."""
    has_batch_norm = module is not None and any(hasattr(layer, "running_mean") for layer in module.modules())
    return min(batch_size, max(round(share * batch_size), MIN_BATCH_NORM_ROWS if has_batch_norm else 1))
