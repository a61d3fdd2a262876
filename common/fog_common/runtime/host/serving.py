"""The part of a host that only a job that serves has: it tells the task its Deployment, and sees to it that each local request ends."""

from __future__ import annotations

from typing import Any

from fog_common.runtime.host.garbage_collection import sweep
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import OpenTask
from fog_common.runtime.placement_table import Table
from fog_common.runtime.serving_events import Deployed, Dismissed, Offering, Requested, Respond
from fog_common.wire.control.messages import Placement
from fog_common.wire.serving.deployment import Deployment


class Serving:
    def __init__(self, hosted: HostState) -> None:
        self.offering = Offering()
        self._hosted = hosted
        self._task: OpenTask | None = None
        self._told: Deployment | None = None
        self._tickets: set[int] = set()
        """Of the requests that the task has."""
        self._offered = False

    @property
    def counters(self) -> dict[str, float]:
        """Of the host and the task together."""
        counters = self._hosted.counters
        if self._task is None:
            return counters
        return counters | {name: counters.get(name, 0) + count for name, count in self._task.machine.counted().items()}

    def take_answered(self, most: int) -> Any:
        return None if self._task is None else self._task.machine.take_answered(most)

    def deploy(self, deployment: Deployment | None) -> bool:
        """Returns whether that is news to a task."""
        if self._task is None:
            self._task = next((task for task in self._hosted.tasks.values() if task.machine.serving() is not None and not task.finished), None)
        if self._task is None:
            return False
        self._hosted.stimuli.without_details()
        if deployment is None or deployment == self._told:
            return False
        self._told = deployment
        self._hosted.post(self._task.peer.task, Deployed(deployment))
        return True

    def request(self, ticket: int, message: Any, user: str = "") -> None:
        if self._task is None:
            self._hosted.emit(Respond(ticket, None))
        else:
            self._tickets.add(ticket)
            self._hosted.post(self._task.peer.task, Requested(ticket, message, user))

    def dismiss(self, placement: Placement | None = None) -> bool:
        """Tell the task that it ends, unless this new table keeps it. Returns whether it is told."""
        hosted, task = self._hosted, self._task
        if task is None or (placement is not None and Table(hosted.me, hosted.incarnation, placement).stays(task.peer)):
            return False
        hosted.post(task.peer.task, Dismissed())
        return True

    def perform(self, command: Respond | Offering) -> None:
        if isinstance(command, Offering):
            self.offering, self._offered = command, True
            self._hosted.change(urgent=True)
        elif command.ticket in self._tickets:
            self._tickets.remove(command.ticket)
            self._hosted.emit(command)

    def settle(self) -> None:
        """End the requests of a task that has failed or left, and free versions that were dropped."""
        hosted, task = self._hosted, self._task
        if task is not None and (task.finished or hosted.tasks.get(task.peer.task) is not task):
            for ticket in sorted(self._tickets):
                self.perform(Respond(ticket, None))
            hosted.counters = self.counters
            self._task, self._told, self.offering = None, None, Offering(self.offering.model)
        if self._offered and not hosted.queue:
            self._offered = False
            sweep(hosted)
