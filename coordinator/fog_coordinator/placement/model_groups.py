"""Decides which model each node trains, in a job whose `models` section gives groups of nodes different models.

The choice is made per slot. A slot keeps the model that it got with its first node (ADR 44). This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fog_common.wire.text import format_list
from fog_coordinator.state.nodes.node import Node
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import model_group_of


def group_for_slot(file: JobFile, slot: int, name: str, node: Node | None) -> str:
    """Return the model group of a new slot on node `name`, or an empty string for the job's default model.

    A group can select nodes by tier, site and labels. `node` is None if the node was never seen, and those three are
    then empty.
    """
    if node is None:
        return model_group_of(file, slot, name, "", "", {})
    return model_group_of(file, slot, name, node.profile.tier, node.profile.site, node.labels)


def grouping_problem(file: JobFile, roster: Sequence[str], nodes_by_name: Mapping[str, Node]) -> str | None:
    """Return why the job's model groups cannot be matched to these nodes, or None if they can."""
    if file.models is None:
        return None
    groups_needing_profiles = [
        name for name, group in file.models.items() if group.select.tier or group.select.site or group.select.labels
    ]
    if groups_needing_profiles and (unseen := [name for name in roster if name not in nodes_by_name]):
        return (
            f"models.{groups_needing_profiles[0]}.select needs tier, site and labels of {format_list(unseen)}, "
            "which the coordinator has never seen"
        )
    used_groups = {group_for_slot(file, slot, name, nodes_by_name.get(name)) for slot, name in enumerate(roster)}
    if empty_group := next((name for name in file.models if name not in used_groups), ""):
        return (
            f"models.{empty_group}.select selects none of the job's nodes ({format_list(roster)}), "
            "or only those of an earlier group"
        )
    return None
