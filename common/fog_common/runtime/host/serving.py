"""The part of a host that is used only by jobs that serve a model for inference.

The host posts events to a task, performs the commands that it returns, and emits responses for the worker to send.
"""

from __future__ import annotations

from typing import Any

from fog_common.runtime.host.garbage_collection import collect_garbage
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import RunningTask
from fog_common.runtime.placement_table import PlacementTable
from fog_common.runtime.serving_events import Deployed, RequestReceived, Respond, ServedVersions, ShuttingDown
from fog_common.wire.control.messages import Placement
from fog_common.wire.serving.deployment import Deployment


class ServingHandler:
    """Connects the node's serving task to the worker.

    It tells the task which deployment (model versions) to serve, passes local requests to it, and ensures that every
    request gets exactly one response, even if the task fails or leaves.
    """

    def __init__(self, host_state: HostState) -> None:
        self.served_versions = ServedVersions()
        self._host_state = host_state
        self._task: RunningTask | None = None
        self._posted_deployment: Deployment | None = None
        self._open_requests: set[int] = set()
        """The ids of the requests that the task has not answered yet."""
        self._versions_changed = False

    @property
    def counters(self) -> dict[str, float]:
        """The sum of the host's and the serving task's counters."""
        counters = self._host_state.counters
        if self._task is None:
            return counters
        return counters | {
            name: counters.get(name, 0) + count for name, count in self._task.machine.serving_counters().items()
        }

    def take_request_sample(self, max_requests: int) -> Any:
        """Return a sample of the requests served since the last call. The next one holds at most `max_requests`."""
        return None if self._task is None else self._task.machine.take_request_sample(max_requests)

    def deploy(self, deployment: Deployment | None) -> bool:
        """Pass the deployment to the serving task if it has changed, and return whether it was passed on."""
        if self._task is None:
            for task in self._host_state.tasks.values():
                # `serving()` returns None for a task that serves no model.
                if task.machine.serving() is not None and not task.finished:
                    self._task = task
                    break
        if self._task is None:
            return False
        self._host_state.event_log.omit_details()  # a serving task's events contain users' inputs
        if deployment is None or deployment == self._posted_deployment:
            return False
        self._posted_deployment = deployment
        self._host_state.post(self._task.peer.task, Deployed(deployment))
        return True

    def on_request(self, request_id: int, message: Any, user: str = "") -> None:
        if self._task is None:
            self._host_state.emit(Respond(request_id, None))
        else:
            self._open_requests.add(request_id)
            self._host_state.post(self._task.peer.task, RequestReceived(request_id, message, user))

    def notify_shutdown(self, placement: Placement | None = None) -> bool:
        """Tell the task that it is about to end, unless the new placement keeps it here. Return whether it was told."""
        host_state = self._host_state
        task = self._task
        if task is None:
            return False
        if placement is not None:
            new_table = PlacementTable(host_state.me, host_state.incarnation, placement)
            if new_table.keeps_running(task.peer):
                return False
        host_state.post(task.peer.task, ShuttingDown())
        return True

    def perform(self, command: Respond | ServedVersions) -> None:
        if isinstance(command, ServedVersions):
            self.served_versions = command
            self._versions_changed = True
            self._host_state.mark_report_changed(urgent=True)
        elif command.request_id in self._open_requests:
            self._open_requests.remove(command.request_id)
            self._host_state.emit(command)

    def clean_up(self) -> None:
        """Fail the open requests of a task that has ended or left, and free the versions that are no longer served."""
        host_state = self._host_state
        task = self._task
        if task is not None and (task.finished or host_state.tasks.get(task.peer.task) is not task):
            for request_id in sorted(self._open_requests):
                self.perform(Respond(request_id, None))
            host_state.counters = self.counters
            self._task = None
            self._posted_deployment = None
            self.served_versions = ServedVersions(self.served_versions.model)
        if self._versions_changed and not host_state.queue:
            self._versions_changed = False
            collect_garbage(host_state)
