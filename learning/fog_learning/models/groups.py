"""The job's section `models`: groups of nodes that have another model than the job's (ADR 44). Pure, without numpy."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.job.sections import GroupSelect, JobFile
from fog_learning.models import check_model

GROUP: Final = "model_group"
"""Among the numbers of an op: the group of its task. Absent: the task has the job's model."""
COMMON: Final = ("input_shape", "classes")
"""Keys of the job's `model` that hold for all groups."""


def group_of(job: JobFile, slot: int, node: str, tier: str, site: str, labels: Mapping[str, str]) -> str:
    """The first group that selects the node of a slot; '' if none does."""
    groups = (job.models or {}).items()
    return next((name for name, each in groups if each.select.admits(node, tier, site, labels) and slot in (each.select.slots or (slot,))), "")


def job_of(job: JobFile, group: str) -> JobFile:
    """The job as if all its nodes had the model of this group. group: '' for the job's own model."""
    if not group or job.models is None:
        return job
    return replace(job, model={**{key: job.model[key] for key in COMMON if key in job.model}, **job.models[group].model})


def model_sections(job: JobFile) -> dict[str, dict[str, Any]]:
    """Key in the job file -> section, of all models of the job."""
    return {"model": job.model, **{f"models.{name}.model": each.model for name, each in (job.models or {}).items()}}


def check_groups(job: JobFile) -> None:
    """ConfigError for groups that fit no fleet."""
    if job.models is None:
        return
    if not job.models:
        raise ConfigError("models: it names no group; remove the section")
    if key := next((key for key in ("weights", "exits") if key in job.model), ""):
        raise ConfigError(f"model.{key}: it needs one model on all nodes; remove the key, or the section `models`")
    for name, group in job.models.items():
        _check_selector(job, f"models.{name}.select", group.select)
        if key := next((key for key in group.model if key in COMMON), ""):
            raise ConfigError(f"models.{name}.model.{key}: all models have the same inputs and outputs; set it in the job's `model`")
        if key := next((key for key in ("weights", "exits", "registry") if key in group.model), ""):
            raise ConfigError(f"models.{name}.model.{key}: a group's model starts from random weights and has no side heads; remove it")
        check_section(f"models.{name}", group.model)


def check_fleet(job: JobFile, places: Mapping[str, tuple[str, str]]) -> None:
    """ConfigError for a group that would wait for ever in a fleet that is made for the job. places: node -> (tier, site)."""
    for name, group in (job.models or {}).items():
        if min(group.select.slots, default=0) >= len(places) or not any(group.select.admits(node, *at, {}) for node, at in places.items()):
            there = ", ".join(f"{node} ({tier}, {site})" for node, (tier, site) in list(places.items())[:8])
            raise ConfigError(f"models.{name}.select: this fleet has no such node, only {there}, without labels; select by `slots`")


def check_section(where: str, model: dict[str, Any]) -> None:
    """As check_model, for a section `model` under the key `where`."""
    try:
        check_model(model)
    except ConfigError as error:
        raise ConfigError(f"{where}.{error}") from None


def _check_selector(job: JobFile, where: str, select: GroupSelect) -> None:
    named = job.nodes.select.names
    if select == GroupSelect():
        raise ConfigError(f"{where}: it selects all nodes; set names, tier, site, labels or slots")
    if (slots := job.nodes.count or len(named)) and max(select.slots, default=0) >= slots:
        raise ConfigError(f"{where}.slots: {max(select.slots)}, but the job's {slots} nodes have the slots 0 to {slots - 1}")
    if named and (strangers := sorted(set(select.names) - set(named))):
        raise ConfigError(f"{where}.names: {strangers[0]} is not among nodes.select.names")
