"""Validates the job file's section `retrain`, with which a job starts from a model version in the registry.

Captured rows are requests that a node has stored while serving the model, and old rows are those of the job's data set.
`retrain.old_rows` is the fraction of old rows in a batch. Each node decides for itself whether the job also trains on
its captured rows, and they never leave that node.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import raise_first
from fog_learning.core.registry import method_of
from fog_learning.features.feature import Conflict, Feature, conflict_unless_default
from fog_learning.job.sections import JobFile

_ONE_MODEL_REASON: Final = "starts one common model from a version; remove one of the two"
FEATURE: Final = Feature(
    "retrain",
    "Retraining",
    error_template="{key}: this does not go with `retrain`, which {reason}",
    rules=(
        Conflict(
            "method.name",
            _ONE_MODEL_REASON,
            # Without `gives_model`, a method's result is not an ordinary model. With `branches`, each node has a
            # different part of it. A job with `models`, one for each group of nodes, gets the next error instead.
            lambda job: (not method_of(job).gives_model or method_of(job).branches) and not job.models,
        ),
        Conflict("models", _ONE_MODEL_REASON),
    ),
)

_STAY_ON_NODE_REASON: Final = "captured examples stay on their node; remove the key"
_CAPTURED_ROW_CONFLICTS: Final = (
    Conflict(
        "method.name",
        "it needs one model of which only updates travel; use fedavg, fog or gossip",
        # The methods that can run a Learner are just those that meet this condition.
        lambda job: not method_of(job).learners,
    ),
    # These settings are for jobs in which nodes send examples to other nodes.
    *(Conflict(key, _STAY_ON_NODE_REASON) for key in ("privacy.share_samples", "data.shared", "data.arrive")),
    # `data.views` gives each node its own view of an example, and `method.layers` averages only some layers.
    Conflict("data.views", "requests are whole examples; remove the section"),
    Conflict("method.layers", "the result must be a whole model; remove the key"),
    conflict_unless_default("loss", "only the requests of a classifier get labels"),
    Conflict("learner.flower", "a Flower client cannot read captured examples; write a Learner"),
)
WITHOUT_OLD_ROWS: Final = Feature(
    "retrain.old_rows",
    "Retraining on captured examples",
    when=lambda job: job.retrain and not job.retrain.old_rows and not job.learns_machines,
    error_template="{key}: this does not go with retraining on captured examples, because {reason}",
    rules=(
        *_CAPTURED_ROW_CONFLICTS,
        Conflict(
            "data.local: false",
            "with old_rows: 0 each node has only its own examples; set local: true",
            lambda job: job.learner is UNSET and not job.data.local,
        ),
        Conflict(
            "evaluation.where: central",
            "with old_rows: 0 there is no test set; set where: none",
            lambda job: job.learner is UNSET and job.evaluation.where == "central",
        ),
    ),
)


def captured_rows_conflict(job: JobFile) -> tuple[str, str] | None:
    """Return the key that keeps a job from training on captured rows, and the reason; None if it can."""
    for conflict in _CAPTURED_ROW_CONFLICTS:
        for key, reason in conflict.violations(job).items():
            return key, reason
    return None


def check_can_train_on_captured(job: JobFile) -> None:
    """Raise ConfigError unless the job can train on captured rows, as one that retrains a served model must."""
    raise_first(WITHOUT_OLD_ROWS.errors(job, _CAPTURED_ROW_CONFLICTS)[:1])
