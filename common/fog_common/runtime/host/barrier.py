"""Performs a task's commands in order, and holds back its messages until the checkpoint before them is durable.

A *transient* handle is never stored or sent.
"""

from __future__ import annotations

import math
from typing import Any

from msgspec.structs import replace

from fog_common.errors import OpError
from fog_common.runtime.checkpoints.record import CheckpointRecord, empty_record
from fog_common.runtime.effects import Persist, SafeLabelNotice, WithdrawCompute
from fog_common.runtime.host.outbound import OutboundRouter
from fog_common.runtime.host.serving import ServingHandler
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import RunningTask
from fog_common.runtime.machine import (
    Broadcast,
    Cancel,
    CloseRound,
    Command,
    Finish,
    Handle,
    Ref,
    ReportMetric,
    RollBack,
    RunOp,
    RunOpWithArgument,
    SaveCheckpoint,
    Send,
    SetTimer,
)
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.runtime.refs import is_transient, refuse_transient
from fog_common.runtime.replicas.deltas import NO_BASE
from fog_common.runtime.serving_events import Respond, ServedVersions
from fog_common.telemetry.metrics import refused_counter
from fog_common.wire.text import printable


class CheckpointBarrier:
    """Takes each checkpoint from the `SaveCheckpoint` command to the disk and on to the replica holder.

    A checkpoint goes through these phases:

    1. *Writing.* The state, the spool and the remaining commands of the step become one record, which the host's shell
       is asked to write (`Persist`). Later `Send`, `Broadcast` and `Finish` commands are held. Ops, timers and metrics
       are not.
    2. *Durable.* The record is on this disk (`on_persisted`). The held commands are released, and the record is sent to
       the task's replica holder.
    3. *Safe.* The replica is on the holder's disk (`on_acked`). A checkpoint is also safe if there is no holder, or the
       holder refuses it or times out. For a checkpoint of the root, `root_safe_label` now rises to its label.

    Every message carries `root_safe_label`. Spools drop the messages that it covers, the rounds up to it are reported
    to the coordinator, and the job's result leaves once it has reached the root's last checkpoint.

    Invariants:

    - Held commands leave in their original order, and never before the checkpoints that precede them are durable.
    - After a crash, the task continues from its last durable record and performs the commands in it again.

    Three options change the phases:

    - With `Program.replicate_first`, held commands wait for the replica as well.
    - With `Program.paces_replicas`, a large checkpoint that its holder cannot afford is safe once it is durable.
      So is one that is not among its `SaveCheckpoint.anchors`.
    - With `Program.checkpoint_interval_s`, a checkpoint of the root that comes too early is *deferred*: it stays in
      memory and holds nothing back. The newest one is written when the interval has passed, or when the root finishes,
      moves or is stopped. After a crash the root then goes back further, as it does when it continues from a replica.
    """

    def __init__(self, host_state: HostState, outbound: OutboundRouter, serving: ServingHandler) -> None:
        self._serving = serving
        self._host_state = host_state
        self._outbound = outbound
        self._next_write_at = -math.inf
        """The earliest time at which the root's next checkpoint is written."""

    def perform(self, now: float, task: RunningTask, commands: list[Command]) -> None:
        """Perform in order the commands of one step, which is the machine's reaction to one event."""
        host_state = self._host_state
        for index, command in enumerate(commands):
            match command:
                case Send() | Broadcast() | Finish():
                    if isinstance(command, Send) and command.keep is not None:
                        command = self._outbound.add_to_spool(task, command)  # noqa: PLW2901
                    if isinstance(command, Finish):
                        if task.deferred_checkpoint is not None:
                            self.flush(now)
                        host_state.replication.pacing.on_training_ended(now)
                        if task.stopping and not command.why:
                            for record in task.machine.unlisted_rounds():
                                task.closed_rounds.add(record)
                    must_wait = task.writes_begun > task.writes_done or (
                        not isinstance(command, Finish) and host_state.awaits_replica(task.peer.task)
                    )
                    # Check now what is sent later, so that an error is attributed to this step.
                    if must_wait or isinstance(command, Finish):
                        refuse_transient(refs_in(command), task.peer.task)
                    if must_wait:
                        task.held_commands.append((task.writes_begun, command))
                    else:
                        self._outbound.perform(now, task, command)
                case RunOp():
                    compute = task.compute_for(command, host_state.next_serial())
                    task.running_ops[compute.serial] = compute
                    host_state.emit(compute)
                case Respond() | ServedVersions():  # the commands of a task that serves a model
                    self._serving.perform(command)
                case Cancel(tag):
                    for serial, compute in task.running_ops.items():
                        if compute.tag == tag and serial not in task.cancelled_ops:
                            task.cancelled_ops.add(serial)
                            host_state.emit(WithdrawCompute(serial))
                case SetTimer(when):
                    task.wake_at = when
                case SaveCheckpoint():
                    self._checkpoint(now, task, command, commands[index + 1 :])
                case RollBack():
                    if not task.finished and (not task.stopping or command.label < task.checkpoint_label):
                        task.pending_rollback = command
                    return
                case CloseRound(record):
                    task.closed_rounds.add(record)
                case ReportMetric(name, value, reason=""):
                    host_state.reported_metrics[name] = value
                case ReportMetric(name, value, reason):  # a count of items that were refused for this reason
                    host_state.count(refused_counter(reason, name), value)

    # -- checkpoints -----------------------------------------------------------------------

    def _checkpoint(self, now: float, task: RunningTask, save: SaveCheckpoint, later_commands: list[Command]) -> None:
        """Build the record of a checkpoint, and begin or defer its write. `later_commands` follow it in the step."""
        host_state = self._host_state
        refs = host_state.refs
        name, label = task.peer.task, save.label

        def to_durable(ref: Ref) -> Ref:
            return ref if is_transient(ref) else refs.blob(name, ref)

        # The handles that an op after the checkpoint writes to. Later commands mean the new value, so for them these
        # handles must not be replaced by a blob of the current one.
        rewritten_handles: set[str] = set()

        def to_blob_if_available(ref: Ref) -> Ref:
            if isinstance(ref, Handle) and ref.name in rewritten_handles:
                return ref
            try:
                return refs.blob(name, ref)
            except OpError:
                return ref

        reduced_state = task.machine.state_for_checkpoint()
        machine = map_refs(reduced_state or task.machine, to_durable)
        commands: list[Command] = []
        # A reduced state leaves out an update that the task can compute again. It is stored without the commands and
        # the spool.
        for command in [] if reduced_state else later_commands:
            if isinstance(command, RollBack) and command.label >= label:
                break  # performing it after a restore would only lead back to this checkpoint
            if isinstance(command, RunOpWithArgument):
                raise OpError(
                    f"the RunOpWithArgument of {command.op} follows checkpoint {label}, which cannot keep it; "
                    "return it from a later step"
                )
            if not isinstance(command, RunOp):
                refuse_transient(refs_in(command), name)
            durable_command = map_refs(command, to_blob_if_available)
            if isinstance(command, RunOp):
                durable_command = replace(durable_command, into=command.into)
                rewritten_handles |= {handle.name for handle in command.into.values()}
            commands.append(durable_command)
        role = task.peer.role
        job_now = task.job_now(now)  # the time on the job's own clock
        rounds = task.closed_rounds.to_checkpoint()
        spool, spool_pages = ([], ()) if reduced_state else task.spool.to_checkpoint()
        # This is None unless the method is lockstep: all of its tasks must resume from checkpoints with one label.
        root_safe_label = host_state.lockstep_safe_label
        record = host_state.codec.encode_record(
            name, role, label, job_now, machine, commands, spool, task.wake_at, rounds, spool_pages, root_safe_label
        )
        record = replace(record, anchors=save.anchors)
        if host_state.program.checkpoint_interval_s and name == host_state.table.root:
            task.deferred_checkpoint = record
            refs.blobs.pin(record.blobs)  # a blob on the disk may be deleted with an older checkpoint
            if now >= self._next_write_at:
                self.flush(now)
        else:
            self._begin_write(task, record)

    @property
    def flush_at(self) -> float:
        """The time at which the deferred checkpoint is due, or infinity if there is none."""
        if not self._host_state.program.checkpoint_interval_s:
            return math.inf
        root = self._host_state.root_task
        return math.inf if root is None or root.deferred_checkpoint is None else self._next_write_at

    def flush(self, now: float) -> None:
        """Write the root's deferred checkpoint, if it has one."""
        root = self._host_state.root_task
        if root is not None and (record := root.deferred_checkpoint) is not None:
            root.deferred_checkpoint = None
            self._next_write_at = now + self._host_state.program.checkpoint_interval_s
            self._begin_write(root, record)

    def _begin_write(self, task: RunningTask, record: CheckpointRecord, is_rewrite: bool = False) -> None:
        task.pending_writes.append(record)
        task.checkpoint_label = record.label
        task.writes_begun += 1
        self.persist(record, is_rewrite=is_rewrite)

    def on_rolled_back(self, task: RunningTask, record: CheckpointRecord | None, previous: RunningTask) -> None:
        """Hold the messages of a task that has rolled back until no newer checkpoint is on the disk.

        `previous` is the instance that rolled back, and `record` is the checkpoint that `task` continues from, or None
        if it starts from scratch. If that checkpoint is still being written, it is the last write anyway. Otherwise it
        is written again, which makes the disk, and then the replica holder, drop the newer ones.
        """
        task.pending_writes = previous.pending_writes
        task.writes_begun = len(previous.pending_writes)
        if record is None:
            record = empty_record(task.peer.task, task.peer.role, self._host_state.lockstep_safe_label)
        task.checkpoint_label = record.label
        if not task.pending_writes:
            # Write a copy, because writes in progress are told apart by the identity of their records.
            self._begin_write(task, replace(record), is_rewrite=True)

    def persist(self, record: CheckpointRecord, replica: bool = False, is_rewrite: bool = False) -> None:
        self._host_state.persisting.append(record)
        self._host_state.emit(Persist(record, replica, is_rewrite))

    def on_persisted(self, now: float, record: CheckpointRecord) -> None:
        """Release the held commands and start replication, now that a local task's checkpoint is on the disk."""
        task = self._host_state.tasks.get(record.task)
        if task is not None and record in task.pending_writes:
            task.pending_writes.remove(record)
            task.writes_done += 1
            if not self._host_state.program.replicate_first:
                self._release_held(now, task)
            self.replicate(now, record)
        self._host_state.mark_report_changed(urgent=False)

    def _release_held(self, now: float, task: RunningTask) -> None:
        held, task.held_commands = task.held_commands, []
        for write_number, command in held:
            if write_number <= task.writes_done:
                self._outbound.perform(now, task, command)
            else:
                task.held_commands.append((write_number, command))

    def _release_replicated(self, now: float) -> None:
        """With `Program.replicate_first`, release the commands of the tasks whose replicas have arrived."""
        if not self._host_state.program.replicate_first:
            return
        for task in list(self._host_state.tasks.values()):
            if task.held_commands and not self._host_state.awaits_replica(task.peer.task):
                self._release_held(now, task)

    # -- replicas --------------------------------------------------------------------------

    def replicate(self, now: float, record: CheckpointRecord, resend: bool = False) -> None:
        """Send a durable checkpoint to the task's replica holder.

        A checkpoint of the root is announced as safe when its replica has arrived, or at once if none can be kept.
        """
        host_state = self._host_state
        awaits_replica = host_state.replication.offer(now, host_state.table, record, resend)
        if not awaits_replica and record.task == host_state.table.root:
            self._announce_safe(now, record.label)
        self._release_replicated(now)

    def on_acked(self, now: float, key: Any, node: str) -> None:
        """Handle the acknowledgement of a message by `node`. A replica is acknowledged once it is on the disk."""
        host_state = self._host_state
        self._on_settled(now, key, node, accepted=True)
        if (replica := host_state.replication.on_acked(now, key, node)) is not None:
            task, label = replica
            host_state.problems.pop(task, None)
            if task == host_state.table.root:
                self._announce_safe(now, label)
        self._send_replicas(now)

    def _send_replicas(self, now: float) -> None:
        host_state = self._host_state
        for record in host_state.replication.send_waiting(now, host_state.table):
            if record.task == host_state.table.root:
                self._announce_safe(now, record.label)
        self._release_replicated(now)

    def on_refused(self, now: float, key: Any, node: str, reason: str) -> None:
        """Handle the final refusal of a message by `node`."""
        host_state = self._host_state
        host_state.outbox.ack_timer.forget(key)
        self._on_settled(now, key, node, accepted=False)
        # NO_BASE means that the replica was sent as a delta against an older one that the holder cannot use.
        if reason == NO_BASE and host_state.replication.on_delta_refused(key):
            self._send_replicas(now)
        elif task := host_state.replication.on_refused(host_state.table, key, node):
            self._continue_without_replica(now, task, node, printable(reason, 200))

    def on_timer(self, now: float) -> None:
        """Write a checkpoint and send a replica that are due, and stop waiting for replicas that make no progress."""
        if now >= self.flush_at:
            self.flush(now)
        if self._host_state.replication.pacing.take_due(now):
            self._send_replicas(now)
        for task, node in self._host_state.replication.take_overdue(now):
            self._continue_without_replica(now, task, node, "it does not accept them")

    def _continue_without_replica(self, now: float, task: str, node: str, reason: str) -> None:
        """Report the problem and treat the checkpoint as safe, so that a failing holder does not stall the job."""
        host_state = self._host_state
        host_state.report_problem(task, f"{node} holds no replicas of {task}'s checkpoints: {reason}")
        if task == host_state.table.root and (newest := host_state.checkpoint_index.newest(task)) is not None:
            self._announce_safe(now, newest.label)

    def _on_settled(self, now: float, key: Any, node: str, accepted: bool) -> None:
        """Send the next spooled message, now that the node has accepted or finally refused an earlier one."""
        match self._host_state.outbox.on_acked(now, key, node):
            # A message whose `keep` is a label, and not None, is in the spool of the task `name`.
            case (name, Send(to, keep=int()) as send) if name in self._host_state.tasks:
                if accepted:
                    self._outbound.record_delivery(name, send, node)
                self._outbound.send_spooled(now, self._host_state.tasks[name], to)

    def _announce_safe(self, now: float, label: int) -> None:
        """Announce that the root's checkpoint with this label is safe, and submit a result that waited for that."""
        host_state = self._host_state
        if label > host_state.root_safe_label:
            self.set_root_safe_label(now, label)
            host_state.mark_report_changed(urgent=True)  # the rounds up to this label can be reported now
            if (root := host_state.root_task) is not None:
                self._outbound.submit_result(now, root)

    def set_root_safe_label(self, now: float, label: int, rollbacks: int | None = None) -> None:
        """Adopt the root's safe label: put it into outgoing messages, and drop the spooled messages that it covers.

        `rollbacks` is how often the root has rolled back. The label may decrease only when that count has changed.
        """
        host_state = self._host_state
        host_state.root_safe_label = label
        if rollbacks is not None:
            host_state.rollbacks = rollbacks
        host_state.update_endpoint_header(now)
        for task in host_state.tasks.values():
            task.spool.drop_up_to(label)
        # Nodes that have had no message for a while would not learn the label, so they get a notice.
        for address in host_state.quiet_nodes.take_due_nodes(host_state.table, host_state.outbox.messaged_nodes):
            host_state.outbox.send_to_host(now, address, SafeLabelNotice(host_state.table.root))
