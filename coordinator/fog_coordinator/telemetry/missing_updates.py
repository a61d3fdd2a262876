"""Finds the nodes with data that contribute no updates to their federated training job. It does no I/O.

The cause may be a fault, which is the failure of an op, or that the worker keeps crashing, or that the node's updates
are late round after round. A task without data has a negative slot.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from fog_common.grouping import grouped
from fog_common.wire.api.states import FAILED, FINISHED
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.text import format_list
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.jobs.job import WorkerCrashes
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.problem_texts import group_similar, truncate_text
from fog_learning.job.sums import is_from_sums
from fog_learning.protocols.rounds.quorum_and_deadline import quorum_size

CRASH_LOOP_THRESHOLD: Final = 2
"""This many crashes of a node's worker, without progress between them, count as a crash loop."""
MAX_FAULTS_PER_TASK: Final = 16
"""The number of worker incarnations whose faults are remembered for one task."""
MIN_SILENT_ROUNDS: Final = 3
"""A node is reported after this many rounds without an update, or after all rounds if the job has fewer."""


class MissingUpdates(Struct, frozen=True):
    """A node that contributed nothing in `missed_rounds` of the `expected_rounds` in which it should have.

    `reason` explains the last miss.
    """

    node: str
    missed_rounds: int
    expected_rounds: int
    reason: str
    never_contributed: bool
    """Whether the node keeps failing and has never contributed."""
    in_latest_rounds: bool = False
    """Whether the missed rounds are the most recent ones."""


def record_faults(entry: JobEntry, node: str, worker: WorkerState) -> list[str]:
    """Record the op failures that a worker reports for its tasks with data, and return the reasons of the new ones."""
    new_reasons = []
    job = entry.job
    for state in worker.tasks:
        key = f"{state.task}/{worker.incarnation}"
        if state.op_failure is None:
            job.faults.pop(key, None)
            continue
        assignment = job.assignment_of(state.task)
        if assignment and assignment.slot >= 0 and assignment.node == node:
            if key not in job.faults:
                new_reasons.append(state.op_failure.reason)
                earlier = [other for other in job.faults if other.rpartition("/")[0] == state.task]
                # Keep only the newest ones, with room for this one.
                for other in earlier[: 1 - MAX_FAULTS_PER_TASK]:
                    del job.faults[other]
            job.faults[key] = state.op_failure
    return new_reasons


def record_crash(entry: JobEntry, node: str, worker: WorkerState, reason: str) -> int:
    """Count a worker's crash. Return the number of crashes in a row, or 0 if this one has been counted already."""
    crashes = entry.job.worker_crashes.get(node) or WorkerCrashes(since_round=entry.history.newest_round)
    if crashes.incarnation == worker.incarnation:
        return 0
    # `given_up` means that the node starts no further worker, after too many crashes.
    reason = truncate_text(reason if worker.given_up else f"its worker ended: {reason}")
    entry.job.worker_crashes[node] = WorkerCrashes(crashes.since_round, crashes.count + 1, worker.incarnation, reason)
    return crashes.count + 1


def find_missing_updates(entry: JobEntry) -> Iterator[MissingUpdates]:
    """Yield the nodes that contributed nothing in some rounds, in the order of their slots."""
    job, history = entry.job, entry.history
    if not job.rounds:
        return
    faults_by_task = grouped((key.rpartition("/")[0], fault) for key, fault in job.faults.items())
    silent_slots = history.silent_slots(
        assignment.slot for assignment in job.assignments if assignment.slot >= 0 and not assignment.has_no_examples
    )
    assignments = [
        assignment
        for assignment in job.assignments
        if assignment.slot >= 0
        and (
            assignment.node in job.worker_crashes
            or assignment.task in faults_by_task
            or assignment.slot in silent_slots
        )
    ]
    expected_by_slot = history.expected_rounds([assignment.slot for assignment in assignments])
    for assignment in assignments:
        crashes = job.worker_crashes.get(assignment.node)
        expected_rounds = expected_by_slot[assignment.slot]
        crash_loop_rounds = 0
        if crashes and crashes.count >= CRASH_LOOP_THRESHOLD:
            crash_loop_rounds = history.expected_rounds([assignment.slot], crashes.since_round)[assignment.slot]
        if crashes and crash_loop_rounds > 0:
            yield MissingUpdates(
                assignment.node,
                crash_loop_rounds,
                expected_rounds,
                crashes.reason,
                never_contributed=not crashes.since_round,
            )
        elif faults := faults_by_task.get(assignment.task):
            rounds = min(sum(fault.rounds for fault in faults), max(1, expected_rounds))
            yield MissingUpdates(
                assignment.node,
                rounds,
                expected_rounds,
                faults[-1].reason,
                never_contributed=all(fault.never_succeeded for fault in faults) and rounds >= expected_rounds - 1,
            )
        elif (rounds := silent_slots.get(assignment.slot, 0)) >= min(MIN_SILENT_ROUNDS, job.rounds):
            reason = assignment.left_reason or "its update came too late or was refused"
            yield MissingUpdates(
                assignment.node,
                rounds,
                expected_rounds,
                reason,
                never_contributed=False,
                in_latest_rounds=rounds < expected_rounds,
            )


def missing_update_lines(entry: JobEntry) -> list[str]:
    """Return lines such as 'agent-2 contributed nothing in 4 of 4 rounds: …'. Nodes with the same text share a line."""
    problems: list[tuple[str, str]] = []
    for missing in find_missing_updates(entry):
        rounds = f"{missing.missed_rounds} of {max(1, missing.expected_rounds)} rounds"
        if missing.in_latest_rounds:
            rounds = f"the last {rounds}"
        if missing.expected_rounds < entry.history.newest_round:
            rounds += " in which it was expected"
        if missing.missed_rounds >= missing.expected_rounds and is_from_sums(entry.job.model_section):
            rounds += ", so the model lacks its examples"
        problems.append((missing.node, f"contributed nothing in {rounds}: {missing.reason}"))
    return [f"{format_list(list(group.nodes))} {group.text}" for group in group_similar(problems)]


def fail_if_quorum_missed(now: float, entry: JobEntry, fleet_state: FleetState) -> None:
    """Fail a finished job if more nodes never contributed than its quorum allows. The job keeps its model."""
    job = entry.job
    if job.state != FINISHED:
        return
    slot_count = len(job.roster)  # the roster lists the node of each slot
    allowed_missing = max(0, slot_count - quorum_size(entry.file.stragglers.quorum, slot_count))
    if not job.worker_crashes and len(job.faults) <= allowed_missing:
        return
    never_contributed = sum(missing.never_contributed for missing in find_missing_updates(entry))
    if never_contributed > allowed_missing:
        fleet_state.end_job(now, job, FAILED, "; ".join(filter(None, (job.reason, *missing_update_lines(entry)))))
