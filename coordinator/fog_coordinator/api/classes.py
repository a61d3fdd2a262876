"""The confusion matrix and the metrics of each class, from the counts in a job's result. Pure."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from fog_common.wire.api.classes import ClassMetrics, ClassShown
from fog_coordinator.state.jobs import Job
from fog_learning.core.class_counts import class_totals, confusion, consistent, counts_of, in_one_form
from fog_learning.core.evaluation_sums import credible
from fog_learning.core.job_metrics import COUNTED_ROUND


def class_metrics(job: Job) -> ClassMetrics | UnsetType:
    """Return UNSET unless the job has ended with counts of classes that are credible."""
    counts, number = counts_of(job.numbers), job.numbers.get(COUNTED_ROUND, 0.0)
    if not credible(number, 1, job.rounds) or not consistent(counts) or not (totals := class_totals(counts)):
        return UNSET
    names = dict(enumerate(job.inputs.classes if job.inputs is not None else ()))
    classes = tuple(
        ClassShown(label=k, name=names.get(k, str(k))[:64], examples=int(each.labels), recall=each.recall, precision=each.precision, f1=each.f1)
        for k, each in totals.items()
    )
    cells = confusion(in_one_form(counts))
    matrix = tuple(tuple(int(cells.get((true, predicted), 0)) for predicted in totals) for true in totals) if cells else ()
    return ClassMetrics(round=int(number), classes=classes, confusion=matrix)
