"""The report of a host on its tasks."""

from __future__ import annotations

from fog_common.runtime.host_state import HostState
from fog_common.wire.messages import TaskState


def task_states(hosted: HostState, now: float) -> tuple[TaskState, ...]:
    states = []
    for name, task in hosted.tasks.items():
        at = task.job_now(now)
        history, more = hosted.history(task) if name == hosted.table.root else ((), False)
        states.append(
            TaskState(
                task=name,
                since=task.peer.since,
                labels=hosted.shelf.labels(name),
                round=task.machine.progress(),
                waiting=None if task.finished else (task.collector or task.machine).waiting(at),
                now=at,
                history=history,
                finished=task.finished and not more,
                why=task.why,
                note="" if task.finished else task.machine.note(),
                busy=bool(task.computing or task.saving or task.held or task.result) or hosted.mail.under_way(name),
                fault=hosted.faults[name].worst if name in hosted.faults else None,
                refusers=hosted.copies.refusers(name),
                serving=None if task.finished else task.machine.serving(),
            )
        )
    running = {state.task for state in states}
    for name in sorted(hosted.shelf.own() - running):  # earlier tasks, whose Saves the coordinator may need
        states.append(TaskState(task=name, since=0, labels=hosted.shelf.labels(name)))
    return tuple(states)
