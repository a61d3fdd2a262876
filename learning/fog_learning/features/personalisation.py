"""A model for each node: fine-tuning the result (`adaptation`), and where personalised models go (`own_models`). Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of, plan_of
from fog_learning.features.feature import AT_FEATURE, Conflict, Feature
from fog_learning.job.ineffective_keys import Idle
from fog_learning.job.sections import JobFile


def keeps_blocks(job: JobFile) -> bool:
    """Whether each node keeps some blocks of the model to itself."""
    method, plan = plan_of(job)
    return bool(method.shared(plan))


def _check_held_out(job: JobFile) -> None:
    if 0 < job.stated_slots <= job.held_out:
        raise ConfigError(f"adaptation.held_out: {job.held_out} of {job.stated_slots} nodes leave none that trains; lower it")
    if job.held_out and job.data.moves:
        raise ConfigError(
            "adaptation.held_out: examples move between the nodes of this job, so others would train on those of held-out nodes; remove the key"
        )


_ON_EACH_NODE: Final = "each node evaluates the adapted model on its own data; set `evaluation: {where: federated}`"
ADAPTATION: Final = Feature(
    "adaptation",
    "Adaptation",
    wording=AT_FEATURE,
    rules=(Conflict("evaluation.where: central", _ON_EACH_NODE), Conflict("evaluation.where: none", _ON_EACH_NODE), _check_held_out),
)


def _check_has_own_models(job: JobFile) -> None:
    method, plan = plan_of(job)
    if method.own(plan) == "none":
        raise ConfigError(f"own_models: the nodes of this job have no personalised models (method {method.name}); remove the section")


def _idle(job: JobFile) -> Iterator[Idle]:
    if job.own_models is not None and (to := job.own_models.to or method_of(job).own_to) != "result":
        keys = ("most_mb", "wait_s") if to == "nowhere" else ("most_mb",)
        yield Idle("own_models", keys, f"with to: {to} the models are not collected", "set to: result")


OWN_MODELS: Final = Feature("own_models", "Personalised models", rules=(_check_has_own_models,), idle=_idle)
