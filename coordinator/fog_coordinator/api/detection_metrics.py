"""Warns if the detector of an ended job was not evaluated, or finds next to nothing."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.wire.text import format_list
from fog_coordinator.state.jobs.class_results import detection_metrics
from fog_coordinator.state.jobs.job import Job
from fog_learning.core.evaluation.average_precision import MAP50

NEXT_TO_NOTHING: Final = 0.05
"""A lower average precision or recall gets a warning."""
MIN_OBJECTS_TO_WARN: Final = 10
"""A class with fewer held-out objects may be missed by chance."""
MAX_NAMED_CLASSES: Final = 5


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
