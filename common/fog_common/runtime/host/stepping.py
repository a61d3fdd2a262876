"""Passes events to a task's state machine, and contains the damage if a step raises an exception.

The host makes every step of a task's state machine (`task.machine`) through this module.

After an exception, the machine is rebuilt as it was before the step, by replaying its earlier events. What happens next
depends on the event:

- A message is dropped, and counts as a fault of the node that sent it.
- A local inference request is refused.
- The completion of an op is delivered again as a failure.
- Any other event ends the task, with the exception as the reason.
"""

from __future__ import annotations

from collections.abc import Callable

from fog_common.runtime.effects import Compute, LogError
from fog_common.runtime.host.barrier import CheckpointBarrier
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import RunningTask
from fog_common.runtime.machine import Command, Delivered, Event, Finish, OpCompleted, OpFailed, RunOp
from fog_common.runtime.personalised_models import CollectionMessage, ModelProvider
from fog_common.runtime.serving_events import RequestReceived, Respond
from fog_common.wire.text import printable

RunAtOnce = Callable[[Compute], OpCompleted | None]
"""Runs an op within the step that asks only for it, or returns None to have it queued as usual."""


class MachineStepper:
    """Runs one step of a task at a time, and hands its commands to the checkpoint barrier."""

    def __init__(self, host_state: HostState, barrier: CheckpointBarrier) -> None:
        self._host_state = host_state
        self._barrier = barrier

    def step(self, now: float, task: RunningTask, event: Event, run_at_once: RunAtOnce | None = None) -> None:
        """Give the event to the task's machine and perform its commands.

        `now` is the host's time. The machine gets job time instead, a clock that is stored in its checkpoints.
        """
        job_now = task.job_now(now)
        # `program` describes the job's learning method.
        if self._host_state.program.collection_policy is not None and self._step_collection(now, task, event):
            return
        try:
            commands = task.machine.step(event, job_now)
        except Exception as error:
            self._undo_step(now, task, event, error)
            return
        task.replay_log.record_step(task.machine, event, job_now)
        only_op = commands[0] if len(commands) == 1 else None
        if run_at_once and isinstance(only_op, RunOp) and (completed := run_at_once(task.compute_for(only_op, 0))):
            self.step(now + completed.seconds, task, completed)
            return
        try:
            self._barrier.perform(now, task, commands)
        except Exception as error:  # some commands may have been performed, so the step cannot be undone
            self._log_error(task, event, error)
            self.fail(now, task, _format_error(error))

    def fail(self, now: float, task: RunningTask, reason: str) -> None:
        """End the task, and with it the job, for this reason."""
        task.held_commands = []  # they wait for a checkpoint that may never be written
        task.writes_done = task.writes_begun  # so that the barrier does not hold back Finish for a checkpoint write
        task.pending_writes.clear()
        self._barrier.perform(now, task, [Finish(why=f"{task.peer.task} cannot continue: {reason}")])

    def _step_collection(self, now: float, task: RunningTask, event: Event) -> bool:
        """Offer the event to the final collection of personalised models. Return whether that has consumed it.

        At the end of some jobs, the root gathers each node's personalised model. The root then has a `collector`, and
        each task that holds such a model answers through a `model_provider`.
        """
        host_state = self._host_state
        policy = host_state.program.collection_policy
        try:
            if task.collector is not None:
                commands: list[Command] | None = task.collector.step(event, task.job_now(now))
            elif policy is not None and task.peer.role == policy.role:
                task.model_provider = task.model_provider or ModelProvider(policy)
                commands = task.model_provider.step(task.machine, host_state.table.root, event)
            else:
                return isinstance(event, Delivered) and isinstance(event.message, CollectionMessage)
            self._barrier.perform(now, task, commands or [])
        except Exception as error:
            self._log_error(task, event, error)
            task.model_provider = None  # the root goes on without this model
            if task.collector is not None:
                self.fail(now, task, _format_error(error))
            return True
        return commands is not None

    def _undo_step(self, now: float, task: RunningTask, event: Event, error: Exception) -> None:
        host_state = self._host_state
        reason = _format_error(error)
        self._log_error(task, event, error)
        try:
            task.machine = task.replay_log.rebuild_machine()
        except Exception as replay_error:
            self._log_error(task, event, replay_error)
            self.fail(now, task, reason)
            return
        match event:
            case Delivered(sender):
                self._record_sender_fault(sender, task.peer.task, reason)
            case RequestReceived(request_id):
                self._barrier.perform(now, task, [Respond(request_id, None)])
            case OpCompleted(tag):
                failure = OpFailed(tag, f"its result cannot be used: {reason}")
                # `epoch` tells this instance of the task from a later one. It is not a training epoch.
                host_state.queue.appendleft((task.peer.task, task.epoch, failure))
            case _:
                self.fail(now, task, reason)

    def _record_sender_fault(self, sender: str, task: str, reason: str) -> None:
        """Count a fault against the sender's node. A sender that is not a task is counted under its own name."""
        host_state = self._host_state
        peer = host_state.table.peers.get(sender)
        node = sender if peer is None else peer.node
        if node != host_state.me.node:
            count = host_state.faults_by_node[node] = host_state.faults_by_node.get(node, 0) + 1
            host_state.report_problem(
                node, f"{task} dropped {count} messages of {sender} on {node}, the last one because of {reason}"
            )

    def _log_error(self, task: RunningTask, event: Event, error: Exception) -> None:
        self._host_state.emit(LogError(f"{type(event).__name__} of {task.peer.task}", error))


def _format_error(error: Exception) -> str:
    return printable(f"{type(error).__name__}: {error}", 300)
