"""Warns in a finished job's status if its model cannot do all that the job asks for."""

from __future__ import annotations

from math import ceil
from typing import Final

from msgspec import UNSET

from fog_common.wire.api.states import FINISHED
from fog_common.wire.text import format_list
from fog_coordinator.api.primary_metrics import primary_metrics_of
from fog_coordinator.state.jobs.class_results import detection_metrics
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.core.evaluation.anomaly_scores import TOO_FEW_EXAMPLES
from fog_learning.core.evaluation.average_precision import MAP50
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range

MAX_DATA_FACTOR: Final = 1_000_000
"""Bounds the advice to collect more data, which a tiny share of false alarms would make infinite."""
TOLERATED_FACTOR: Final = 1.1
"""Up to this many times the false alarms that the job asks for need no warning."""
NEXT_TO_NOTHING: Final = 0.05
"""A lower average precision or recall gets a warning."""
MIN_OBJECTS_TO_WARN: Final = 10
"""A class with fewer held-out objects may be missed by chance."""
MAX_NAMED_CLASSES: Final = 5


def result_warnings(entry: JobEntry) -> list[str]:
    # Without primary metrics, the job file may be one that this version cannot read.
    if entry.job.state != FINISHED or not primary_metrics_of(entry):
        return []
    job, file = entry.job, entry.file
    warnings = []
    examples = job.metrics.get(TOO_FEW_EXAMPLES, 0.0)
    if is_number_in_range(examples, 1.0) and 1 / (examples + 1) > TOLERATED_FACTOR * file.evaluation.false_alarm_share:
        factor = ceil(min((1 / file.evaluation.false_alarm_share - 1) / examples, MAX_DATA_FACTOR))
        warnings.append(
            f"the threshold rests on too few held-out examples ({examples:.0f}), so expect about "
            f"{100 / (examples + 1):.2g} % false alarms, and not {100 * file.evaluation.false_alarm_share:g} %; "
            f"collect about {factor} times as much data, under every condition that is normal"
        )
    # Secure aggregation has its own explanation for a metric that is missing.
    is_hidden = file.privacy.secure and MAP50 not in job.metrics
    if file.finds_objects and file.evaluation.where != "none" and entry.method.rates_model and not is_hidden:
        warnings += detector_warnings(job)
    return warnings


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
