"""Lets nodes that come online late take part in a training job that the coordinator has already placed.

A newcomer needs a slot; `job.roster` lists the node of each. It takes over an abandoned slot or gets a new one. This
module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import UNSET

from fog_common.wire.api.states import OFFLINE
from fog_coordinator.moves.moves import take_over
from fog_coordinator.placement import node_selection, tree
from fog_coordinator.placement.eligible import eligible_nodes, memory_refusal, slot_task_needs
from fog_coordinator.placement.model_groups import group_for_slot
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.timeouts import Rules


def free_slots(entry: JobEntry, node_table: NodeTable, rules: Rules, now: float) -> list[int]:
    """Return the slots whose node never came or has been gone for long, in order.

    A slot whose data is local to its node is never freed once its task has run. A slot without data is not listed
    either, because its task moves by itself. No slot is free in a job that names its nodes or serves a model.
    """
    if entry.file.nodes.select.names or entry.job.serves:
        return []
    # The watched assignments include all those whose node may be gone. A movable task is one without data.
    abandoned = [
        assignment
        for assignment in entry.watched_assignments
        if not assignment.movable and _is_gone_for_good(node_table.get(assignment.node), rules, now)
    ]
    node_bound_slots = {assignment.slot for assignment in abandoned if assignment.has_run and entry.file.data.local}
    return sorted({assignment.slot for assignment in abandoned} - node_bound_slots)


def _is_gone_for_good(node: Node | None, rules: Rules, now: float) -> bool:
    return node is None or (node.state == OFFLINE and now - node.lost_since >= rules.orphan_after_s)


def _slot_assignments(job: Job, slot: int) -> list[Assignment]:
    return [assignment for assignment in job.assignment_index.on_node(job.roster[slot]) if assignment.slot == slot]


def has_slot(job: Job, node: str) -> bool:
    return any(assignment.slot >= 0 for assignment in job.assignment_index.on_node(node))


def eligible_newcomers(
    entry: JobEntry, nodes: Iterable[Node], busy_nodes: Mapping[str, str], node_table: NodeTable
) -> list[Node]:
    """Return those of the nodes that may take a slot of the job and have none yet."""
    candidates = [
        node for node in node_selection.matching_nodes(entry.file.nodes, nodes) if not has_slot(entry.job, node.node)
    ]
    if not candidates:
        return []
    members = node_table.known(entry.job.roster)
    lacking = node_selection.nodes_lacking_data(entry.file, entry.method, [*members, *candidates])
    candidates = [node for node in candidates if node.node not in lacking]
    return eligible_nodes(candidates, slot_task_needs(entry.file, entry.method), entry.job, busy_nodes)


def assign_slot(entry: JobEntry, newcomer: Node, open_slots: list[int], node_table: NodeTable) -> str:
    """Give a node the first open slot whose model fits its memory, and remove that slot from `open_slots`.

    If there is none, the node gets a new slot, provided that nodes bring their own data and the job allows it. In a job
    with several models, a group is the set of slots that train one of them. The caller must then raise the job's view.

    Returns:
        A line for the job's log, or '' if the node got no slot.
    """
    job, file, method = entry.job, entry.file, entry.method
    group = group_for_slot(file, len(job.roster), newcomer.node, newcomer)

    def has_capacity(group: str) -> bool:
        return file.models is None or memory_refusal(newcomer, slot_task_needs(file, method, group), job) is None

    has_fixed_nodes = file.nodes.count is not None or bool(file.nodes.select.names)
    # With `method.branches`, each slot trains a separate part of the model, so none can be added.
    may_add_slot = file.data.local and not has_fixed_nodes and not method.branches
    slot = next((slot for slot in open_slots if has_capacity(_slot_assignments(job, slot)[0].model or "")), None)
    if slot is not None:
        open_slots.remove(slot)
        assignments = _slot_assignments(job, slot)
        has_run = any(assignment.has_run for assignment in assignments)
        log_line = (
            f"{newcomer.node} takes slot {slot} of {job.roster[slot]}, "
            f"which {'is gone for good' if has_run else 'never came'}"
        )
    elif may_add_slot and has_capacity(group):
        slot = len(job.roster)
        log_line = f"{newcomer.node} joins with its own data, slot {slot}"
        job.roster.append(newcomer.node)
        # A role that is `bound` to "slot" has a task on each slot's node. The parent stays "" until it is set below.
        assignments = [
            node_selection.data_assignment(role.name, slot, newcomer.node, newcomer, role.stateful, "")
            for role in method.roles
            if role.bound == "slot"
        ]
        for assignment in sorted(assignments, key=lambda assignment: assignment.role):
            assignment.model = group or UNSET
            job.assignment_index.append(assignment)
    else:
        return ""
    job.standby_nodes = [name for name in job.standby_nodes if name != newcomer.node]
    # Attach the slot to the aggregation tree: below a cluster head, or directly below the root task.
    parent_node = file.specified_topology.parents.get(newcomer.node, "")
    assignments_on_parent = job.assignment_index.in_order(job.assignment_index.on_node(parent_node))
    head = next((assignment.task for assignment in assignments_on_parent if assignment.binding == "tree"), "")
    # Without a role for the inner nodes of the tree, the method has no cluster heads.
    if not method.role_names("tree"):
        head = job.root
    for assignment in assignments:
        take_over(job, assignment, newcomer, node_table)
        if job.tree_view is not UNSET:  # with `topology: auto`, parents change only when a new tree is formed
            assignment.parent = assignment.parent or job.root
        elif assignment.task != job.root:
            assignment.parent = head or tree.parent_for_new_node(
                job, newcomer.profile.site, newcomer.profile.tier, job.root
            )
    return log_line
