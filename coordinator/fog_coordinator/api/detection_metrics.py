"""Reports how well the detector of an ended job finds each class, and warns if it finds next to nothing."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.wire.api.class_metrics import DetectionMetrics, ObjectClassInfo
from fog_common.wire.data.boxes import DEFAULT_MIN_SCORE
from fog_common.wire.text import format_list, printable
from fog_coordinator.state.jobs.job import Job
from fog_learning.core.average_precision import CLASS_PREFIX, MAP50
from fog_learning.core.box_histograms import MAX_BOX_CLASSES
from fog_learning.core.evaluation_sums import is_number_in_range
from fog_learning.core.job_metrics import CLASS_COUNTS_ROUND

NEXT_TO_NOTHING: Final = 0.05
"""A lower average precision or recall gets a warning."""
MIN_OBJECTS_TO_WARN: Final = 10
"""A class with fewer held-out objects may be missed by chance."""
MAX_NAMED_CLASSES: Final = 5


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
    return DetectionMetrics(round=int(round_number), min_score=DEFAULT_MIN_SCORE, classes=tuple(classes))


def detector_warnings(job: Job) -> list[str]:
    """Return the warnings about a finished job that was to evaluate a detector."""
    metrics = detection_metrics(job)
    if metrics is UNSET:
        return [
            "the model is not rated, because no evaluation has arrived; nodes may withhold `rating` or `class_counts`"
        ]
    objects = sum(info.objects for info in metrics.classes)
    hits = sum(info.hits for info in metrics.classes)
    if not objects:
        return ["the model is not rated, because no held-out photo has a labelled object; label more photos"]
    map50 = job.metrics.get(MAP50, 1.0)
    if map50 < NEXT_TO_NOTHING:
        return [
            f"the model finds next to nothing (map50 {map50:.3f}); check that the labelled boxes fit the photos, "
            "label more photos, raise train.rounds, or raise data.image.size if the objects are small"
        ]
    if hits < NEXT_TO_NOTHING * objects:
        return [
            f"the model finds only {hits} of {objects} held-out objects with a score of at least "
            f"{metrics.min_score:g}, so it will report next to nothing when it is served; raise train.rounds"
        ]
    missed = [
        info.name
        for info in metrics.classes
        if info.objects >= MIN_OBJECTS_TO_WARN and info.hits < NEXT_TO_NOTHING * info.objects
    ]
    if not missed:
        return []
    return [
        f"the model finds next to no {format_list(missed, MAX_NAMED_CLASSES)}; label more of these objects, "
        "raise train.rounds, or raise data.image.size if they are small"
    ]
