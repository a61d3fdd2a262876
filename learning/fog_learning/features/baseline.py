"""Validates a job of the model `baseline`, and fills in the keys that follow from it."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature, conflict_unless_default
from fog_learning.job.model_traits import BASELINE, KMEANS
from fog_learning.job.sections import Evaluation, JobFile

_TESTS_ITSELF: Final = (
    f"{BASELINE} sets its threshold by cross-validation; remove the key, or for readings use {KMEANS}"
)
_WHOLE_RECORDING: Final = (
    f"{BASELINE} learns each machine from its whole recording; remove the key, or for readings use {KMEANS}"
)


def _with_implied_keys(job: JobFile) -> JobFile:
    return replace(job, data=replace(job.data, local=True), evaluation=Evaluation(where="none"))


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
