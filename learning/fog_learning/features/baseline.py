"""Validates a job of the model `baseline`, and fills in the keys that follow from it."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature, conflict_unless_default
from fog_learning.job.model_traits import BASELINE, KMEANS
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.job.sensor_choices import NOTHING_TO_WATCH

_TESTS_ITSELF: Final = (
    f"{BASELINE} sets its threshold by cross-validation; remove the key, or for readings use {KMEANS}"
)
_WHOLE_RECORDING: Final = (
    f"{BASELINE} learns each machine from its whole recording; remove the key, or for readings use {KMEANS}"
)


def _with_implied_keys(job: JobFile) -> JobFile:
    return replace(job, data=replace(job.data, local=True), evaluation=Evaluation(where="none"))


def _with_conditions_as_inputs(job: JobFile) -> JobFile:
    features = [*dict.fromkeys((*job.data.features, *(job.data.conditions or ())))]
    return replace(job, data=replace(job.data, features=features)) if job.data.features else job


CONDITIONS: Final = Feature(
    "data.conditions",
    "Baselines of machines",
    error_template="{feature}: {reason}; see `fogctl docs anomalies`",
    rules=(
        Conflict(
            "model",
            f"only the model {BASELINE} on a time series of readings has conditions; remove the key",
            lambda job: not job.learns_machines or job.model.get("source"),
        ),
        Conflict(
            "data.ignore",
            "a condition is an input, so it cannot be in data.ignore too; remove it from one of them",
            lambda job: {*job.data.ignore} & {*(job.data.conditions or ())},
        ),
        Conflict(
            "data.features",
            NOTHING_TO_WATCH,
            lambda job: job.data.features and {*job.data.features} <= {*(job.data.conditions or ())},
        ),
        _with_conditions_as_inputs,
    ),
)

FEATURE: Final = Feature(
    f"model.name: {BASELINE}",
    "Baselines of machines",
    when=lambda job: job.learns_machines,
    error_template=f"{ERROR_AT_CONFLICTING_KEY}; see `fogctl docs anomalies`",
    rules=(
        Conflict(
            "data.windows",
            f"{BASELINE} watches a time series or photos; set the section without a forecast, or model.source, or use {KMEANS}",
            lambda job: bool(job.data.windows.forecast) if job.data.windows else not job.model.get("source"),
        ),
        *(
            conflict_unless_default(f"evaluation.{key}", _TESTS_ITSELF)
            for key in ("false_alarms", "holdout", "metrics")
        ),
        *(
            conflict_unless_default(f"data.{key}", _WHOLE_RECORDING)
            for key in ("train_limit", "test_limit", "partition")
        ),
        Conflict(
            "retrain",
            "a refit changes the baselines of single machines, which secure aggregation hides; train anew instead",
            lambda job: bool(job.retrain and job.privacy.secure),
        ),
        _with_implied_keys,
    ),
)
