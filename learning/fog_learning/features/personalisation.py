"""Validates the two sections of a job file that concern personalised models.

`adaptation` fine-tunes the final model on each node. Its `held_out` nodes never train, and so show how the model adapts
to newcomers. `own_models` says where the nodes' personalised models go when the job ends.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of, plan_of
from fog_learning.features.feature import ERROR_AT_FEATURE_KEY, Conflict, Feature
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile


def has_personalised_blocks(job: JobFile) -> bool:
    """Whether only some blocks (top-level parts of the model) are shared, so that each node keeps the others."""
    method, plan = plan_of(job)
    return bool(method.shared(plan))  # the list of shared blocks is empty if all are shared


def _check_held_out(job: JobFile) -> None:
    node_count = job.stated_data_node_count  # 0 if the job file leaves it open
    if 0 < node_count <= job.held_out:
        raise ConfigError(f"adaptation.held_out: {job.held_out} of {node_count} nodes leave none that trains; lower it")
    if job.held_out and job.data.may_move_rows:
        raise ConfigError(
            "adaptation.held_out: examples move between the nodes of this job, "
            "so others would train on those of held-out nodes; remove the key"
        )


_NEEDS_FEDERATED_REASON: Final = (
    "each node evaluates the adapted model on its own data; set `evaluation: {where: federated}`"
)
ADAPTATION: Final = Feature(
    "adaptation",
    "Adaptation",
    error_template=ERROR_AT_FEATURE_KEY,
    rules=(
        Conflict("evaluation.where: central", _NEEDS_FEDERATED_REASON),
        Conflict("evaluation.where: none", _NEEDS_FEDERATED_REASON),
        _check_held_out,
    ),
)


def _check_has_personalised_models(job: JobFile) -> None:
    method, plan = plan_of(job)
    if method.own(plan) == "none":  # `own` gives the kind of personalised models
        raise ConfigError(
            f"own_models: the nodes of this job have no personalised models (method {method.name}); remove the section"
        )


def _ineffective_keys(job: JobFile) -> Iterator[IneffectiveKeys]:
    if job.own_models is None:
        return
    destination = job.own_models.to or method_of(job).own_to  # `own_to` is the method's default
    if destination != "result":
        # `most_mb` limits the total size of the collected models, and `wait_s` how long the job waits for them.
        keys = ("most_mb", "wait_s") if destination == "nowhere" else ("most_mb",)
        yield IneffectiveKeys(
            "own_models", keys, f"with to: {destination} the models are not collected", "set to: result"
        )


PERSONALISED_MODELS: Final = Feature(
    "own_models", "Personalised models", rules=(_check_has_personalised_models,), ineffective_keys=_ineffective_keys
)
