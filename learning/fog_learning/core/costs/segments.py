"""Estimates the memory of a worker that runs some blocks of a cut model. `python -m bench.cut` compares it with peaks."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_learning.core.costs.demands import value_bytes
from fog_learning.job.sections import JobFile

EVALUATION_ACTIVATION_BYTES: Final = 2 << 20
"""The size of a block's output up to which a node with data evaluates more rows at once than it trains on."""
MAX_EVALUATION_ROWS: Final = 512


def rows_per_evaluation(job: JobFile, row_values: int) -> int:
    """Return the batch size with which a node with data evaluates. `row_values` is its blocks' largest output."""
    if job.evaluation.batch_size is not UNSET:
        return job.evaluation.batch_size
    rows_that_fit = EVALUATION_ACTIVATION_BYTES // (row_values * value_bytes(job))
    return max(job.train.batch_size, min(MAX_EVALUATION_ROWS, rows_that_fit))
