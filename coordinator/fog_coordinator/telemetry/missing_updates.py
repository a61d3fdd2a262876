"""Nodes with data that give nothing to their job, because an op fails there, their worker ends, or their updates come too late, round after
round. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from fog_common.wire.api.states import FAILED, FINISHED
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.op_failures import OpFault
from fog_common.wire.text import listed
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.jobs.job import WorkerEnds
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.problem_texts import cut, grouped
from fog_learning.protocols.rounds.quorum_and_deadline import needed

CRASH_LOOP: Final = 2
"""Ends of a node's workers, without lasting work between, from which on they are no accident."""
MOST_WORKERS: Final = 16
"""Workers of a task whose faults are remembered."""
SILENT: Final = 3
"""Rounds without an update of a node from which on it is named; fewer, if the job has fewer."""


class Idle(Struct, frozen=True):
    """A node that gave nothing in `rounds` of the `due` rounds in which it should have. why: the reason of the last one."""

    node: str
    rounds: int
    due: int
    why: str
    always: bool
    """It fails, and never gave anything."""
    newest: bool = False
    """These are the newest rounds."""


def note_faults(entry: Entry, node: str, worker: WorkerState) -> list[str]:
    """Take over the faults that a worker reports of its tasks with data; returns the reasons of tasks that fail for the first time."""
    new, job, seats = [], entry.job, entry.seats
    for state in worker.tasks:
        key = f"{state.task}/{worker.incarnation}"
        if state.fault is None:
            job.faults.pop(key, None)
        elif (seat := seats.get(state.task)) is not None and seat.slot >= 0 and seat.node == node:
            if key not in job.faults:
                new.append(state.fault.why)
                earlier = [other for other in job.faults if other.rpartition("/")[0] == state.task]
                for other in earlier[: 1 - MOST_WORKERS]:
                    del job.faults[other]
            job.faults[key] = state.fault
    return new


def note_end(entry: Entry, node: str, worker: WorkerState, why: str) -> int:
    """Count a worker that ended by itself; returns the number of such ends in a row, or 0 if this one is counted already."""
    ends = entry.job.ends.get(node) or WorkerEnds(since=entry.history.newest)
    if ends.incarnation == worker.incarnation:
        return 0
    why = cut(why if worker.given_up else f"its worker ended: {why}")
    entry.job.ends[node] = WorkerEnds(ends.since, ends.times + 1, worker.incarnation, why)
    return ends.times + 1


def idle(entry: Entry) -> Iterator[Idle]:
    """Nodes that gave nothing in some rounds, in the order of their slots."""
    job, history = entry.job, entry.history
    if not job.rounds:
        return
    of_task: dict[str, list[OpFault]] = {}
    for key, fault in job.faults.items():
        of_task.setdefault(key.rpartition("/")[0], []).append(fault)
    silent = history.silent(seat.slot for seat in job.seats if seat.slot >= 0 and not seat.empty)
    seats = [seat for seat in job.seats if seat.slot >= 0 and (seat.node in job.ends or seat.task in of_task or seat.slot in silent)]
    due_of = history.due([seat.slot for seat in seats])
    for seat in seats:
        ends, due = job.ends.get(seat.node), due_of[seat.slot]
        if ends is not None and ends.times >= CRASH_LOOP and (rounds := history.due([seat.slot], ends.since)[seat.slot]) > 0:
            yield Idle(seat.node, rounds, due, ends.why, always=not ends.since)
        elif faults := of_task.get(seat.task):
            rounds = min(sum(fault.rounds for fault in faults), max(1, due))
            yield Idle(seat.node, rounds, due, faults[-1].why, all(fault.always for fault in faults) and rounds >= due - 1)
        elif (rounds := silent.get(seat.slot, 0)) >= min(SILENT, job.rounds):
            why = seat.why_left or "its update came too late or was refused"
            yield Idle(seat.node, rounds, due, why, always=False, newest=rounds < due)


def idle_lines(entry: Entry) -> list[str]:
    """'agent-2 gave nothing in 4 of 4 rounds: …', one line for all nodes of which the same is true."""
    lacks: list[tuple[str, str]] = []
    for each in idle(entry):
        rounds = f"{'the last ' if each.newest else ''}{each.rounds} of {max(1, each.due)} rounds"
        rounds += " in which it was expected" if each.due < entry.history.newest else ""
        lacks.append((each.node, f"contributed nothing in {rounds}: {each.why}"))
    return [f"{listed(list(group.nodes))} {group.text}" for group in grouped(lacks)]


def judge(now: float, entry: Entry, fleet_state: FleetState) -> None:
    """Fail a finished job to which more nodes gave nothing in any round than its quorum allows to be missing. Its model stays."""
    job = entry.job
    if job.state != FINISHED:
        return
    slots = len(job.roster)
    spare = max(0, slots - needed(entry.file.stragglers.quorum, slots))
    if (job.ends or len(job.faults) > spare) and sum(each.always for each in idle(entry)) > spare:
        fleet_state.end(now, job, FAILED, "; ".join([*([job.why] if job.why else []), *idle_lines(entry)]))
