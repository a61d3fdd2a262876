"""Reads how well a classifier or a detector does on each class from the metrics of a job's result."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET, UnsetType

from fog_common.wire.api.class_metrics import ClassInfo, ClassMetrics, DetectionMetrics, ObjectClassInfo
from fog_common.wire.data.boxes import DEFAULT_MIN_SCORE
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.text import printable
from fog_coordinator.state.jobs.job import Job
from fog_learning.core.evaluation.average_precision import CLASS_PREFIX
from fog_learning.core.evaluation.box_histograms import MAX_BOX_CLASSES
from fog_learning.core.evaluation.class_counts import (
    are_counts_consistent,
    class_totals,
    confusion_matrix,
    confusion_matrix_or_class_totals,
    extract_counts,
)
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.core.evaluation.job_metrics import CLASS_COUNTS_ROUND
from fog_learning.core.evaluation.min_score import chosen_min_score


def class_metrics(job: Job) -> ClassMetrics | UnsetType:
    """Return the per-class metrics, or UNSET unless the job has ended with plausible class counts."""
    round_number = job.metrics.get(CLASS_COUNTS_ROUND, 0.0)
    if not is_number_in_range(round_number, 1, job.rounds):
        return UNSET
    return class_metrics_from_counts(extract_counts(job.metrics), int(round_number), job.inputs)


def class_metrics_from_counts(
    counts: Mapping[str, float], round_number: int, inputs: Inputs | None
) -> ClassMetrics | UnsetType:
    """Return the per-class metrics of these class counts, or UNSET if there are none or they contradict each other."""
    totals = class_totals(counts) if are_counts_consistent(counts) else {}
    if not totals:
        return UNSET
    names = dict(enumerate(inputs.classes if inputs is not None else ()))
    classes = tuple(
        ClassInfo(
            label=label,
            name=names.get(label, str(label))[:64],
            examples=int(class_total.labels),
            recall=class_total.recall,
            precision=class_total.precision,
            f1=class_total.f1,
        )
        for label, class_total in totals.items()
    )
    cells = confusion_matrix(confusion_matrix_or_class_totals(counts))
    matrix = tuple(tuple(int(cells.get((true, predicted), 0)) for predicted in totals) for true in totals if cells)
    return ClassMetrics(round=round_number, classes=classes, confusion=matrix)


def detection_metrics(job: Job) -> DetectionMetrics | UnsetType:
    """Return the metrics by class, or UNSET unless the job has ended with plausible ones of a detector."""
    round_number = job.metrics.get(CLASS_COUNTS_ROUND, 0.0)
    if not is_number_in_range(round_number, 1, job.rounds):
        return UNSET
    names = dict(enumerate(job.inputs.classes if job.inputs is not None else ()))
    classes = []
    for label in range(MAX_BOX_CLASSES):
        prefix = f"{CLASS_PREFIX}{label}/"
        if f"{prefix}objects" not in job.metrics:
            break
        objects, boxes, hits, ap50 = (
            job.metrics.get(prefix + name, 0.0) for name in ("objects", "boxes", "hits", "ap50")
        )
        are_counts_valid = all(
            is_number_in_range(count, 0, 2**53) and count % 1 == 0 for count in (objects, boxes, hits)
        )
        if not are_counts_valid or hits > min(objects, boxes) or not is_number_in_range(ap50, 0, 1):
            return UNSET
        if names and label not in names and not objects:
            continue  # `model.classes` is larger than the number of classes in the data
        classes.append(
            ObjectClassInfo(
                label=label,
                name=printable(names.get(label, str(label)), 64),
                objects=int(objects),
                ap50=ap50 if objects else None,
                boxes=int(boxes),
                hits=int(hits),
                precision=hits / boxes if boxes else None,
                recall=hits / objects if objects else None,
            )
        )
    if not classes:
        return UNSET
    min_score = chosen_min_score(job.metrics, CLASS_PREFIX) or DEFAULT_MIN_SCORE
    return DetectionMetrics(round=int(round_number), min_score=min_score, classes=tuple(classes))
