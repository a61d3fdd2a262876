"""Improves the plan of a placed job, which says on which nodes its free tasks run, and at what predicted cost.

A *free* task, such as the server, is tied neither to a node's data nor to the aggregation tree. Before the start, the
plan is revised with the workers' measurements of their nodes and of the model's blocks (groups of layers). While the
job runs, a task moves if another node has been better for long enough.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, StillPlanning
from fog_coordinator.placement import by_cost
from fog_coordinator.placement.eligible import eligible_nodes, needs_of_task
from fog_coordinator.placement.node_selection import build_assignments
from fog_coordinator.planning import planner
from fog_coordinator.planning.auto_cut import chooses_cuts
from fog_coordinator.planning.free_tasks import free_tasks, with_settings
from fog_coordinator.preflight.learners import learner_blocks, record_memory_needs
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import replace_workers, workers_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import merge_problems
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.models import is_custom_model


def replan(job: Job, file: JobFile, method: Method, node_table: NodeTable, busy_nodes: Mapping[str, str]) -> str:
    """Replace the plan if the workers' measurements show that another one is clearly better.

    A job with the user's own model code or training code (a Learner) gets its first plan here, because only now have
    the workers measured it.

    Returns:
        A line for the job's log, or '' if nothing changes.

    Raises:
        ConfigError: The job leaves the cut to the plan, and there is none.
    """
    if file.learner is UNSET or job.replanned:
        return _replan(job, file, method, node_table, busy_nodes)
    job.blocks = learner_blocks(job, file, node_table)
    plan_line = _replan(job, file, method, node_table, busy_nodes)
    memory_line = record_memory_needs(job, file, method, node_table)
    job.replanned = True
    return "; ".join(filter(None, (memory_line, plan_line)))


def _replan(job: Job, file: JobFile, method: Method, node_table: NodeTable, busy_nodes: Mapping[str, str]) -> str:
    """Revise the plan, which happens only once (`job.replanned`). `job.runner_up` is the second-best plan."""
    if not job.blocks and is_custom_model(file.model):
        job.blocks = next((worker.blocks for worker in workers_of(job, node_table).values() if worker.blocks), ())
    if job.replanned:
        return ""
    if job.plan is None and not planner.can_plan(file, job.blocks):
        if chooses_cuts(file):
            raise ConfigError("method.cut: auto needs the costs of the blocks, which torch cannot count; name the cut")
        return ""
    if chooses_cuts(file):
        candidates = by_cost.eligible_for_any_cut(node_table, file, job, busy_nodes)
    else:
        candidates = _candidates_by_task(job, node_table, busy_nodes)
    current, better = by_cost.replan_before_start(file, method, job, node_table, candidates)
    job.replanned = True
    job.plan = current or job.plan
    if current is not None and job.blocks:  # only now is the size of the model known
        job.memory_needs = {**job.memory_needs, **current.memory}
    if better is None:
        if current and job.runner_up is not None and job.runner_up.objective_value < current.objective_value:
            job.runner_up = None  # its cost was estimated before the measurements
        return ""
    job.runner_up, job.plan = current, better
    job.memory_needs = dict(better.memory) if chooses_cuts(file) else {**job.memory_needs, **better.memory}
    if planner.is_cut_automatic(file) and better.settings != job.planned_settings:
        job.planned_settings = dict(better.settings)
        replace_workers(job, node_table, job.participants())
        file = with_settings(file, better.settings)
        job.apply_job_file(file, method := method_of(file))
        # The first stages are chosen before their workers have measured their nodes.
        job.replanned = len(better.node_by_task) == 1 or (current is not None and len(current.node_by_task) > 1)
    nodes = {task: node_table.by_name[name] for task, name in better.node_by_task.items()}
    if nodes.keys() != {assignment.task for assignment in job.free_assignments}:
        job.assignments = build_assignments(method, free_tasks(file, method), job.roster, node_table.by_name, nodes)
    for assignment in job.assignments:
        if (node := nodes.get(assignment.task)) is not None:
            assignment.place_on(node)
            job.assignment_index.reindex(assignment)
    if current is None:
        return f"measured: a step takes {better.seconds * 1000:.1f} ms with {better.title}"
    return (
        f"measured: a step takes {current.seconds * 1000:.1f} ms with {current.title}; better: "
        f"{better.title}, {better.seconds * 1000:.1f} ms"
    )


def may_fit_later(job: Job, file: JobFile, node_table: NodeTable, busy_nodes: Mapping[str, str]) -> bool:
    """Whether `cut: auto` gets further nodes for the measured model when other jobs end."""
    eligible = by_cost.eligible_for_any_cut(node_table, file, job, {}).values()
    return planner.can_plan(file, job.blocks) and any(node.node in busy_nodes for nodes in eligible for node in nodes)


def measured_memory_problems(job: Job, method: Method, node_table: NodeTable) -> list[str]:
    """Name the nodes whose `memory_mb` is too small for their blocks of a cut module, now that these are measured."""
    if method.segments is None or not job.blocks:
        return []
    problems = []
    for node in node_table.known(dict.fromkeys(assignment.node for assignment in job.assignments)):
        name = node.node
        if 0 < node.profile.memory_bytes < job.memory_on(name):
            roles = " and ".join(assignment.role for assignment in job.assignment_index.on_node(name))
            needed_mb, allowed_mb = job.memory_on(name) / 1e6, node.profile.memory_bytes / 1e6
            remedy = "move the cut, lower train.batch_size, or state the need in resources.memory_mb"
            problems.append(
                (name, f"{roles} needs about {needed_mb:.0f} MB, and memory_mb is {allowed_mb:.0f}; {remedy}")
            )
    return merge_problems(problems)


def relocate(
    now: float, job: Job, file: JobFile, method: Method, node_table: NodeTable, busy_nodes: Mapping[str, str]
) -> str:
    """Mark the tasks that should move to a node that has been better for long enough.

    Returns:
        A line for the job's log, or '' if no task moves.
    """
    assignments = job.free_assignments
    if not assignments or file.placement is None or not planner.can_plan(file, job.blocks):
        return ""
    if any(assignment.is_moving for assignment in assignments):
        return ""
    # If a task has moved, the plan's predictions must be made again.
    if job.plan is not None and any(
        job.plan.node_by_task.get(assignment.task) != assignment.node for assignment in assignments
    ):
        job.plan = by_cost.current_plan(file, method, job, node_table.by_name) or job.plan
    candidates = _candidates_by_task(job, node_table, busy_nodes)
    try:
        moves = by_cost.moves_while_running(now, file, method, job, node_table, candidates)
    except StillPlanning:
        return ""
    for assignment in assignments:
        assignment.preferred_node = moves.get(assignment.task, "")
    return "; ".join(
        f"{assignment.task} would be better off on {assignment.preferred_node}: it moves there"
        for assignment in assignments
        if assignment.preferred_node
    )


def _candidates_by_task(job: Job, node_table: NodeTable, busy_nodes: Mapping[str, str]) -> dict[str, list[Node]]:
    """Return the nodes that may take each free task. Memory is ignored here, because the plan accounts for it."""
    return {
        assignment.task: eligible_nodes(
            node_table, replace(needs_of_task(job, assignment), memory_bytes=0), job, busy_nodes
        )
        for assignment in job.free_assignments
    }
