"""Counts a classifier's answers by true and predicted class for the model's report, and decides when. Needs no torch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import UNSET

from fog_common.runtime.machine import Metrics
from fog_learning.core.evaluation.class_counts import MAX_CLASSES
from fog_learning.core.evaluation.report_counts import with_report_prefix
from fog_learning.core.op import FINAL_EVALUATION_PARAM
from fog_learning.job.sections import JobFile
from fog_learning.training.metrics import class_counts


def counts_answers(job: JobFile, params: Mapping[str, Any]) -> bool:
    """Whether the evaluation op with these params counts the answers.

    The counts can take several kilobytes. The root counts in each round, so that a stopped job has them too. Any other
    node would have to send them, and does so for the job's last model only.
    """
    if job.loss != "cross_entropy" or job.evaluation.metrics is not UNSET:  # such a job counts them for its metrics
        return False
    if job.evaluation.where == "federated":
        # Secure aggregation does not mask the names of the counts, which would tell what classes a node has.
        return FINAL_EVALUATION_PARAM in params and not job.privacy.secure
    first_counted_round = 1 if job.evaluation.at_root else job.train.rounds
    return int(params.get("round", 0)) >= first_counted_round


def answer_counts(labels: Any, predictions: Any, class_count: int) -> Metrics:
    """Return the counts as entries of a partial result, or {} if there are too many classes for a message."""
    return with_report_prefix(class_counts(labels, predictions)) if class_count <= MAX_CLASSES else {}
