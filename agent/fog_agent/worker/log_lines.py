"""Lines of a worker's log on its tasks and problems, made from its successive reports. Pure."""

from __future__ import annotations

from typing import Final

from fog_agent.worker.effects import Note
from fog_common.wire.control.messages import TaskState, WorkerState

QUIET_S: Final = 10.0
"""Least time between two lines on the round of a task, and between two sets of problems."""


class LogLines:
    def __init__(self) -> None:
        self._tasks: dict[str, tuple[TaskState, float]] = {}
        """Task -> (its state, the time) at its last line."""
        self._problems: tuple[str, ...] = ()
        self._problems_at = -QUIET_S
        self._started = False

    def notes(self, now: float, state: WorkerState) -> list[Note]:
        """The news of a report."""
        tasks = {task.task: task for task in state.tasks if task.since}
        notes = [Note(f"{name} no longer runs here") for name in self._tasks if name not in tasks]
        if not self._started and state.phase == "ready" and "cpu_seconds" in state.counters:
            self._started = True
            notes.append(Note(f"started cpu_s={state.counters['cpu_seconds']:.3f}"))
        self._tasks = {name: last for name, last in self._tasks.items() if name in tasks}
        for name, task in tasks.items():
            old, at = self._tasks.get(name, (None, now))
            if task.finished and (old is None or not old.finished):
                notes.append(Note(f"{name} failed: {task.why}", warning=True) if task.why else Note(f"{name} has finished"))
            elif old is None:
                notes.append(Note(f"{name} starts"))
            elif task.round != old.round and now >= at + QUIET_S:
                notes.append(Note(f"{name} is in round {task.round}"))
            else:
                continue
            self._tasks[name] = task, now
        if state.problems != self._problems and now >= self._problems_at + QUIET_S:
            notes += [Note(problem, warning=True) for problem in state.problems if problem not in self._problems]
            self._problems, self._problems_at = state.problems, now
        return notes
