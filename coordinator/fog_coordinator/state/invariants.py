"""Invariants of the coordinator's jobs that hold after every event. Tests and fault-injection runs check them.

`roster` has the node of each slot. The job's *clock* counts the time for which it has run.
"""

from __future__ import annotations

from collections.abc import Iterator

from fog_common.wire.api.states import ENDED_STATES, PLACED_STATES, RUNNING
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry, JobTable
from fog_coordinator.state.serving.splits import MAX_OLDER_CHAINS, HelperIndex, SplitState


def violations(job_table: JobTable) -> Iterator[str]:
    """Yield one sentence for each invariant that a job breaks."""
    orders = [entry.job.order for entry in job_table]
    if len(orders) != len(set(orders)):
        yield f"two jobs have the same place in the order of submission: {sorted(orders)}"
    for entry in job_table:
        yield from (
            f"{entry.job.id} ({entry.job.state}, view {entry.job.view}): {text}" for text in _job_violations(entry)
        )


def _job_violations(entry: JobEntry) -> Iterator[str]:
    job, history = entry.job, entry.history
    tasks = [assignment.task for assignment in job.assignments]
    if len(tasks) != len(set(tasks)):
        yield f"a task has two assignments: {sorted(tasks)}"
    assignments_by_task = {assignment.task: assignment for assignment in job.assignments}
    if job.state in PLACED_STATES and job.assignment_index.by_task != assignments_by_task:
        yield f"the index of assignments ({sorted(job.assignment_index.by_task)}) differs from the table ({sorted(tasks)})"
    # Only a job that serves a model may be without tasks.
    if job.state in PLACED_STATES and not (job.assignments or job.serves):
        yield "the job is placed, and has no assignments"
    if job.state == RUNNING and job.started_at is None:
        yield "the job runs, and never started"
    if job.is_in_progress and (job.state == RUNNING) != (job.paused_at is None):
        yield "the job's clock must stand still exactly while the job does not run"
    if job.paused_at is not None and any(assignment.incarnation for assignment in job.assignments):
        yield "the job's clock stands still, and a task is live"
    if job.state in ENDED_STATES and job.ended_at is None:
        yield "the job has ended without an end time"
    if history.newest_round != max(history.rounds, default=0) or history.last_reported_round > history.newest_round:
        yield (
            f"history: newest {history.newest_round}, seen {history.last_reported_round}, "
            f"of rounds {sorted(history.rounds)[-3:]}"
        )
    if job.split_state is not None:
        yield from _split_violations(job, job.split_state)
    # A task that is not settled (it is not live, is moving or has a timer) must be among those that are re-examined.
    watched = {assignment.task for assignment in entry.watched_assignments}
    for assignment in job.assignments:
        if not all(assignment in job.assignment_index.involving(node) for node in assignment.nodes):
            yield f"the index of assignments lacks {assignment.task} on one of {assignment.nodes}"
        if job.state in PLACED_STATES and not assignment.is_settled and assignment.task not in watched:
            yield f"{assignment.task} is not settled, and is not watched"
        if assignment.live_since_view > job.view:
            yield f"{assignment.task} is live since view {assignment.live_since_view}, which is still to come"
        if assignment.incarnation and (assignment.node, assignment.incarnation) != assignment.last_instance:
            yield (
                f"{assignment.task} is live as incarnation {assignment.incarnation} on {assignment.node}, "
                f"and was last seen as {assignment.last_instance}"
            )
        if assignment.slot >= len(job.roster):
            yield f"{assignment.task} has slot {assignment.slot} of {len(job.roster)}"
        elif assignment.slot >= 0 and job.roster[assignment.slot] != assignment.node:
            yield (
                f"{assignment.task} is assigned to {assignment.node}, "
                f"slot {assignment.slot} belongs to {job.roster[assignment.slot]}"
            )


def _split_violations(job: Job, split_state: SplitState) -> Iterator[str]:
    """Check a job that serves a split model.

    `entries` has the helpers of each entry task, and its chains for each version of the model. `capacities` has each
    task's memory for blocks, and `index.partners` the tasks with which it may exchange messages.
    """
    entry_tasks = {assignment.task for assignment in job.assignments if assignment.slot >= 0}
    helper_tasks = {assignment.task for assignment in job.assignment_index.without_slot}
    if len({assignment.node for assignment in job.assignments}) != len(job.assignments):
        yield "a node has two tasks"
    unassigned_tasks = split_state.entries.keys() - entry_tasks
    unassigned_tasks |= split_state.capacities.keys() - entry_tasks - helper_tasks
    if unassigned_tasks:
        yield f"the split state names {sorted(unassigned_tasks)}, which have no such assignment"
    rebuilt_index = HelperIndex(split_state.entries)
    if (split_state.index.partners, split_state.index.chains) != (rebuilt_index.partners, rebuilt_index.chains):
        yield "the index of the helpers is out of date"
    for entry, routing in split_state.entries.items():
        if not helper_tasks.issuperset(routing.helpers):
            yield f"{entry} has helpers without an assignment: {routing.helpers}"
        for version, routes in routing.versions.items():
            if len(routes.older_chains) > MAX_OLDER_CHAINS or len(set(routes.chains)) != len(routes.chains):
                yield f"{entry} has too many chains of version {version}, or one twice"
            for chain in routes.chains:
                first_blocks = [hop.first_block for hop in chain.hops]
                tasks = set(chain.tasks[1:])
                belongs_here = (chain.entry, chain.version) == (entry, version)
                is_in_order = first_blocks == sorted(set(first_blocks))
                has_one_helper_per_hop = len(tasks.intersection(routing.helpers)) == len(first_blocks)
                if not (belongs_here and is_in_order and has_one_helper_per_hop):
                    yield (
                        f"{entry} has a chain of version {version} that is not its own, is out of order, "
                        "or passes a task that is not its helper"
                    )
