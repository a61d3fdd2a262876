"""Says which jobs may give slow nodes smaller batches (`train.batch_shares`), and how small the coordinator makes them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import UNSET

from fog_learning.core.registry import method_of
from fog_learning.features.feature import ERROR_AT_FEATURE_KEY, Conflict, Feature
from fog_learning.job.batch_rows import MIN_BATCH_NORM_ROWS, min_safe_share
from fog_learning.job.sections import JobFile
from fog_learning.models import is_custom_model

MIN_ROUNDS_TO_RECOVER: Final = 20
"""A shorter job ends before it has made up for the noise of the smallest batches."""
_LOCAL_TRAINING_OPS: Final = ("training.ops:train", "ditto.ops:train_both", "per_fedavg.ops:train_meta")

FEATURE: Final = Feature(
    "train.batch_shares",
    "Smaller batches on slow nodes",
    error_template=ERROR_AT_FEATURE_KEY,
    rules=(
        Conflict(
            "method.name",
            "the nodes of $method do not train by local steps alone; remove the key",
            lambda job: not any(op.function.endswith(_LOCAL_TRAINING_OPS) for op in method_of(job).ops),
        ),
        Conflict(
            "model.name",
            "a detector has batches of a few photos, and a model from sums has none; remove the key",
            lambda job: job.finds_objects or job.fits_from_sums or job.learns_machines,
        ),
        Conflict("data.arrive", "with data.arrive, a step takes all examples of its interval; remove the key"),
        Conflict("privacy.dp", "the noise of privacy.dp would drown the gradient of a smaller batch; remove the key"),
    ),
)


def allows_batch_shares(job: JobFile) -> bool:
    return not any(conflict.violations(job) for conflict in FEATURE.conflicts)


def min_batch_share(job: JobFile, learner_shares: Iterable[float] = ()) -> float:
    """Return the smallest share that the coordinator may choose for a node, which is 1 if the job cannot use shares.

    `learner_shares` has the `min_batch_share` of the job's Learner on each node that has reported it.
    """
    if not allows_batch_shares(job):
        return 1.0
    train = job.train
    if job.learner is not UNSET:
        share = max(learner_shares, default=1.0)
    else:
        is_plain_sgd = train.optimizer == "sgd" and train.clip_norm is UNSET
        share = min_safe_share(train.batch_size, train.lr if is_plain_sgd else None, train.momentum)
    if train.rounds < MIN_ROUNDS_TO_RECOVER:
        share = max(share, min(2 * share, 0.5))
    # Only the nodes can tell whether a custom module has BatchNorm.
    return min(1.0, max(share, MIN_BATCH_NORM_ROWS / train.batch_size)) if is_custom_model(job.model) else share
