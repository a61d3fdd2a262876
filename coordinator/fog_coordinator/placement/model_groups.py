"""Which slot has which model, in a job with the section `models`. A slot keeps the model that it got with its first node (ADR 44). Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fog_common.wire.text import listed
from fog_coordinator.state.nodes.node import Node
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import group_of


def group_on(file: JobFile, slot: int, name: str, node: Node | None) -> str:
    """The group of a new slot on this node; '' for the job's model. node: None if it was never seen."""
    if node is None:
        return group_of(file, slot, name, "", "", {})
    return group_of(file, slot, name, node.profile.tier, node.profile.site, node.labels)


def ungrouped(file: JobFile, roster: Sequence[str], known: Mapping[str, Node]) -> str | None:
    """Why the models cannot be given to these nodes; None if they can."""
    if file.models is None:
        return None
    asking = [name for name, group in file.models.items() if group.select.tier or group.select.site or group.select.labels]
    if asking and (unseen := [name for name in roster if name not in known]):
        return f"models.{asking[0]}.select needs tier, site and labels of {listed(unseen)}, which the coordinator has never seen"
    used = {group_on(file, slot, name, known.get(name)) for slot, name in enumerate(roster)}
    if empty := next((name for name in file.models if name not in used), ""):
        return f"models.{empty}.select selects none of the job's nodes ({listed(roster)}), or only those of an earlier group"
    return None
