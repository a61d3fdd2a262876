"""Steps of machines, and what becomes of one that raises an error.

The machine goes back to its state before the step (fog_common.runtime.host.task). Then a message is dropped, and counts against the node that sent
it; a local request is refused; an op counts as failed; any other event ends the task with the reason.
"""

from __future__ import annotations

from fog_common.runtime.effects import Raised
from fog_common.runtime.host.barrier import Barrier
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import OpenTask
from fog_common.runtime.machine import Command, Delivered, Event, Failed, Finish, Ran
from fog_common.runtime.personalised_models import Giver, Handing
from fog_common.runtime.serving_events import Requested, Respond
from fog_common.wire.text import printable


class Stepping:
    def __init__(self, hosted: HostState, barrier: Barrier) -> None:
        self._hosted = hosted
        self._barrier = barrier

    def step(self, now: float, task: OpenTask, event: Event) -> None:
        """Give the event to the task's machine and perform its commands."""
        at = task.job_now(now)
        if self._hosted.program.own is not None and self._collects(now, task, event):
            return
        try:
            commands = task.machine.step(event, at)
        except Exception as error:
            self._undo(now, task, event, error)
            return
        task.past.took(task.machine, event, at)
        try:
            self._barrier.perform(now, task, commands)
        except Exception as error:  # some of the commands are performed: there is no way back
            self._report(task, event, error)
            self.fail(now, task, _text(error))

    def fail(self, now: float, task: OpenTask, why: str) -> None:
        """End the task, and with it the job, which says why."""
        task.held = []  # they wait for a Save that may never be written
        task.saves_done = task.saves_begun
        task.saving.clear()
        self._barrier.perform(now, task, [Finish(why=f"{task.peer.task} cannot continue: {why}")])

    def _collects(self, now: float, task: OpenTask, event: Event) -> bool:
        """Whether the event was for the collecting of the nodes' own models."""
        hosted, terms = self._hosted, self._hosted.program.own
        try:
            if task.collector is not None:
                commands: list[Command] | None = task.collector.step(event, task.job_now(now))
            elif terms is not None and task.peer.role == terms.role:
                task.giver = task.giver or Giver(terms)
                commands = task.giver.step(task.machine, hosted.table.root, event)
            else:
                return isinstance(event, Delivered) and isinstance(event.message, Handing)
            self._barrier.perform(now, task, commands or [])
        except Exception as error:
            self._report(task, event, error)
            task.giver = None  # the root goes on without this model
            if task.collector is not None:
                self.fail(now, task, _text(error))
            return True
        return commands is not None

    def _undo(self, now: float, task: OpenTask, event: Event, error: Exception) -> None:
        hosted, why = self._hosted, _text(error)
        self._report(task, event, error)
        try:
            task.machine = task.past.machine()
        except Exception as again:
            self._report(task, event, again)
            self.fail(now, task, why)
            return
        match event:
            case Delivered(sender):
                self._blame(sender, task.peer.task, why)
            case Requested(ticket):
                self._barrier.perform(now, task, [Respond(ticket, None)])
            case Ran(tag):
                hosted.queue.appendleft((task.peer.task, task.epoch, Failed(tag, f"its result cannot be used: {why}")))
            case _:
                self.fail(now, task, why)

    def _blame(self, sender: str, task: str, why: str) -> None:
        """Count the fault against the sender's node; that of an ingress peer has the peer's name."""
        hosted = self._hosted
        peer = hosted.table.peers.get(sender)
        node = sender if peer is None else peer.node
        if node != hosted.me.node:
            hosted.blamed[node] = hosted.blamed.get(node, 0) + 1
            hosted.troubles[node] = f"{task} dropped {hosted.blamed[node]} messages of {sender} on {node}, the last one because of {why}"
            hosted.change(urgent=True)

    def _report(self, task: OpenTask, event: Event, error: Exception) -> None:
        self._hosted.emit(Raised(f"{type(event).__name__} of {task.peer.task}", error))


def _text(error: Exception) -> str:
    return printable(f"{type(error).__name__}: {error}", 300)
