"""Reads and checks a job's `models` section, which gives groups of nodes a different model from the job's (ADR 44).

A group selects nodes by name, tier (such as edge or cloud), site, labels or *slot*, which is the number of the part of
the training data that a node holds. This module does no I/O and does not import numpy.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.job.sections import GroupSelector, JobFile
from fog_learning.models import check_model

MODEL_GROUP_PARAM: Final = "model_group"
"""The parameter that tells a computation which group's model to use. It is absent for the job's default model."""
SHARED_MODEL_KEYS: Final = ("input_shape", "classes")
"""Keys of the job's `model` that hold for all groups."""


def model_group_of(job: JobFile, slot: int, node: str, tier: str, site: str, labels: Mapping[str, str]) -> str:
    """Return the first group that selects this slot and its node, or an empty string if none does."""
    for name, group in (job.models or {}).items():
        selector = group.select
        if selector.admits(node, tier, site, labels) and (not selector.slots or slot in selector.slots):
            return name
    return ""


def job_for_group(job: JobFile, group: str) -> JobFile:
    """Return the job as if all its nodes had this group's model. An empty `group` means the job's default model."""
    if not group or job.models is None:
        return job
    shared_keys = {key: job.model[key] for key in SHARED_MODEL_KEYS if key in job.model}
    return replace(job, model={**shared_keys, **job.models[group].model})


def model_sections(job: JobFile) -> dict[str, dict[str, Any]]:
    """Return all model sections of the job, keyed by their path in the job file."""
    return {"model": job.model, **{f"models.{name}.model": group.model for name, group in (job.models or {}).items()}}


def check_groups(job: JobFile) -> None:
    """Raise `ConfigError` if the groups are invalid, whichever nodes the fleet has."""
    if job.models is None:
        return
    if not job.models:
        raise ConfigError("models: it names no group; remove the section")
    # `weights` names initial weights, and `exits` adds side heads, which are classifiers for early exit.
    if key := next((key for key in ("weights", "exits") if key in job.model), ""):
        raise ConfigError(f"model.{key}: it needs one model on all nodes; remove the key, or the section `models`")
    for name, group in job.models.items():
        _check_selector(job, f"models.{name}.select", group.select)
        if key := next((key for key in group.model if key in SHARED_MODEL_KEYS), ""):
            raise ConfigError(
                f"models.{name}.model.{key}: all models have the same inputs and outputs; set it in the job's `model`"
            )
        # `registry` names a model that has already been trained.
        if key := next((key for key in ("weights", "exits", "registry") if key in group.model), ""):
            raise ConfigError(
                f"models.{name}.model.{key}: "
                "a group's model starts from random weights and has no side heads; remove it"
            )
        check_model_section(f"models.{name}", group.model)


def check_groups_match_fleet(job: JobFile, node_locations: Mapping[str, tuple[str, str]]) -> None:
    """Raise `ConfigError` if a group matches no node of a fleet created for this job, and so would wait for ever.

    `node_locations` maps each node to its tier and site. The nodes of such a fleet have no labels.
    """
    for name, group in (job.models or {}).items():
        are_slots_out_of_range = min(group.select.slots, default=0) >= len(node_locations)
        if are_slots_out_of_range or not any(
            group.select.admits(node, tier, site, {}) for node, (tier, site) in node_locations.items()
        ):
            available_nodes = ", ".join(
                f"{node} ({tier}, {site})" for node, (tier, site) in list(node_locations.items())[:8]
            )
            raise ConfigError(
                f"models.{name}.select: this fleet has no such node, only {available_nodes}, "
                "without labels; select by `slots`"
            )


def check_model_section(key_path: str, model: dict[str, Any]) -> None:
    """Run `check_model`, prefixing its error with `key_path`."""
    try:
        check_model(model)
    except ConfigError as error:
        raise ConfigError(f"{key_path}.{error}") from None


def _check_selector(job: JobFile, key_path: str, select: GroupSelector) -> None:
    selected_names = job.nodes.select.names
    if select == GroupSelector():
        raise ConfigError(f"{key_path}: it selects all nodes; set names, tier, site, labels or slots")
    slot_count = job.nodes.count or len(selected_names)
    if slot_count and max(select.slots, default=0) >= slot_count:
        raise ConfigError(
            f"{key_path}.slots: {max(select.slots)}, "
            f"but the job's {slot_count} nodes have the slots 0 to {slot_count - 1}"
        )
    if selected_names and (unknown_names := sorted(set(select.names) - set(selected_names))):
        raise ConfigError(f"{key_path}.names: {unknown_names[0]} is not among nodes.select.names")
