"""Derives log lines about a worker's tasks and problems by comparing its successive reports."""

from __future__ import annotations

from typing import Final

from fog_agent.worker.effects import LogMessage
from fog_common.wire.control.messages import TaskState, WorkerState

MIN_LOG_INTERVAL_S: Final = 10.0
"""The minimum time between two lines about a task's round, and between two lists of problems."""


class ProgressLog:
    """Remembers what has been logged, so that only changes are logged."""

    def __init__(self) -> None:
        self._last_logged: dict[str, tuple[TaskState, float]] = {}
        """For each task, its state and the time when its last line was logged."""
        self._problems: tuple[str, ...] = ()
        self._problems_logged_at = -MIN_LOG_INTERVAL_S
        self._started = False

    def messages_for(self, now: float, state: WorkerState) -> list[LogMessage]:
        """Return the log lines for what is new in this report."""
        # `since_view` is 0 for a task that no longer runs here, and is reported only because its checkpoints remain.
        tasks = {task.task: task for task in state.tasks if task.since_view}
        messages = [LogMessage(f"{name} no longer runs here") for name in self._last_logged if name not in tasks]
        if not self._started and state.phase == "ready" and "cpu_seconds" in state.counters:
            self._started = True
            messages.append(LogMessage(f"started cpu_s={state.counters['cpu_seconds']:.3f}"))
        self._last_logged = {name: last for name, last in self._last_logged.items() if name in tasks}
        for name, task in tasks.items():
            previous, logged_at = self._last_logged.get(name, (None, now))
            if task.finished and (previous is None or not previous.finished):
                if task.reason:
                    messages.append(LogMessage(f"{name} failed: {task.reason}", warning=True))
                else:
                    messages.append(LogMessage(f"{name} has finished"))
            elif previous is None:
                messages.append(LogMessage(f"{name} starts"))
            elif task.round != previous.round and now >= logged_at + MIN_LOG_INTERVAL_S:
                messages.append(LogMessage(f"{name} is in round {task.round}"))
            else:
                continue
            self._last_logged[name] = task, now
        if state.problems != self._problems and now >= self._problems_logged_at + MIN_LOG_INTERVAL_S:
            messages += [
                LogMessage(problem, warning=True) for problem in state.problems if problem not in self._problems
            ]
            self._problems = state.problems
            self._problems_logged_at = now
        return messages
