"""The steps of a round, as placement expects them before any node has counted its rows."""

from __future__ import annotations

from fog_learning.data.known import DATASETS
from fog_learning.job.sections import JobFile


def expected_steps(job: JobFile, local_steps: int, slots: int) -> int:
    """Estimate the steps of the average node in a round.

    With `train.local_epochs` they follow from the size of the data set, if its name or `data.train_limit` tells that; else they are `local_steps`.
    """
    data = job.data
    published = DATASETS[data.name].train_examples if data.name in DATASETS and not data.local else 0
    rows: float = min(filter(None, (published, data.train_limit)), default=0)
    if not (data.local or data.views):
        rows /= max(1, slots)
    if job.evaluation.where == "federated" and not data.views:
        rows *= 1 - job.evaluation.holdout
    return job.train.steps_for(round(rows), local_steps) if rows else local_steps
