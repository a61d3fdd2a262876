"""The host, which runs one job's tasks on one node.

A task is a state machine, and `fog_common.runtime.machine` describes what the host promises to it.

A checkpoint is *safe* once it has been replicated to another node. Until the root has a safe checkpoint that covers an
update, its sender keeps it in a spool.

The host does no I/O. A *shell*, which is the live worker or the simulator, calls its `on_…` handlers with `now`, the
shell's monotonic time in seconds. The shell then performs the effects from `take_effects()` in order, and reports their
outcomes through further handlers:

- `PublishFrame`: publish a frame of the transfer endpoint on the message bus.
- `Compute`: run an op after all earlier ones, and at once store the outputs named in `into` with `refs.store`. Then
  call `on_op_completed` or `on_op_failed`.
- `WithdrawCompute`: if the op has not begun, drop it and call `on_op_withdrawn`.
- `Persist`: write the record and its blobs durably, and retain the checkpoints that `checkpoints.index.labels_to_keep`
  names. Then call `on_persisted` or `on_unwritable`.
- `SubscribeBroadcasts`: subscribe to exactly these broadcasts.
- `Respond`: answer a request that came in through `on_request`.
- `LogError`: log an unexpected exception.
- `ReportChanged`: send the worker's status report, which has changed (see `task_states`).

The host is made of parts, each of which knows only those before it: `state` (what they share), `outbound` (outgoing
messages), `barrier` (commands, checkpoints and replicas), `placement_changes` (new placement tables) and `inbound`
(incoming messages). This module has the handlers and the event loop.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from msgspec.structs import replace

from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import CheckpointRecord, Program
from fog_common.runtime.delivery.consent_gate import RowConsentGate, RowPermissions
from fog_common.runtime.effects import Compute, Effect, LogError, Persist
from fog_common.runtime.host.barrier import CheckpointBarrier
from fog_common.runtime.host.garbage_collection import collect_garbage, page_out
from fog_common.runtime.host.inbound import InboundRouter
from fog_common.runtime.host.outbound import OutboundRouter
from fog_common.runtime.host.placement_changes import PlacementHandler
from fog_common.runtime.host.serving import ServingHandler
from fog_common.runtime.host.state import RETRYABLE_REFUSALS, HostState
from fog_common.runtime.host.stepping import MachineStepper, RunAtOnce
from fog_common.runtime.machine import Blob, Machine, Metrics, Nearby, OpCompleted, OpFailed, Peer, Ref, TimerFired
from fog_common.runtime.placement_table import PlacementTable
from fog_common.runtime.ref_traversal import refs_in
from fog_common.runtime.refs import RefStore
from fog_common.runtime.replicas.deltas import NO_BASE
from fog_common.runtime.serving_events import ServedVersions
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import (
    Address,
    EndpointOutput,
    MessageAcked,
    MessageArrived,
    MessageRefused,
    PublishFrame,
)
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob, ReplicaState, TaskState
from fog_common.wire.control.op_failures import OpFailureTracker
from fog_common.wire.facts import NodeLink
from fog_common.wire.text import printable


def _end_op(host_state: HostState, compute: Compute, event: OpCompleted | OpFailed) -> None:
    """Record an op's outcome and queue its event, unless the task has cancelled the op or has rolled back."""
    host_state.refs.record_consumed(compute.refs.values())
    task = host_state.task_of(compute)
    if task is None or task.running_ops.pop(compute.serial, None) is None:
        return
    if compute.serial in task.cancelled_ops:
        task.cancelled_ops.discard(compute.serial)
        return
    faults = host_state.op_faults.setdefault(compute.task, OpFailureTracker())
    if isinstance(event, OpCompleted):
        faults.record_success(compute.op, task.machine.progress())
    else:
        faults.record_failure(compute.op, task.machine.progress(), event.why)
        host_state.mark_report_changed(urgent=True)
    host_state.post(compute.task, event)


OUTDATED_REFUSALS: Final = frozenset({"stale_view", "dead_incarnation", "repeated"})
"""Refusals that need no action, because a newer table or a newer message resolves them."""
COUNTED_REFUSALS: Final = (
    RETRYABLE_REFUSALS
    | OUTDATED_REFUSALS
    | {"wrong_role", "no_consent", "faulty", "malformed", "wrong_hash", "too_large", NO_BASE}
)
"""The reasons that have a counter of their own. Any other reason is free text from another node."""


class Host:
    """Runs the tasks of one job on one node, and carries out their commands.

    The host holds the current placement table, the running tasks, a queue of their events, and the checkpoints and
    messages that are in flight. A task goes through these phases:

    1. *Placed.* A table assigns the task to this worker. If another node may have its newest checkpoint, the host
       fetches that first, and messages to the task wait.
    2. *Running.* The machine is restored from a checkpoint (`Restored`) or built from scratch (`Started`), and then
       handles one event at a time. A rollback replaces it by a new instance with a new *epoch*.
    3. *Finished.* The machine has returned `Finish` or has failed, and gets no more events. The root's result goes to
       the coordinator once its last checkpoint is safe, or at once after a failure.
    4. *Dropped.* A table has moved or removed the task. Its ops and messages are cancelled, and its checkpoints stay on
       the disk.

    Invariants, of which `fog_testkit.host_invariants` checks several:

    - A task runs here only while the table assigns it to this node, and the table's view never decreases.
    - Events and op results of an earlier epoch never reach the machine.
    - No message leaves before the checkpoint that precedes it is durable, unless that checkpoint was deferred (see
      `CheckpointBarrier`).
    - An exception in one message or one step does not end the process (see `host.stepping`).

    The host's own state is not durable. After a crash a new worker, with a higher incarnation, creates a new host,
    which restores each task from its checkpoint when the table arrives.
    """

    def __init__(
        self,
        me: Address,
        *,
        job: str,
        incarnation: int,
        program: Program,
        build: Callable[[Peer], Machine],
        refs: RefStore,
        endpoint: Endpoint,
        shelf: CheckpointIndex,
        gate: RowConsentGate = RowConsentGate(),
    ) -> None:
        """Create a host without tasks. They start when `on_placement` brings the first table.

        Args:
            incarnation: The number of this worker process among the job's workers on this node, from 1.
            shelf: The index of the checkpoints on this node's disk.
            gate: Decides whether messages may carry raw data rows. The default allows none.
        """
        self.me = me
        self.job = job
        self.refs = refs
        self.endpoint = endpoint
        self.checkpoint_index = shelf
        self._host_state = host_state = HostState(me, job, incarnation, program, build, refs, endpoint, shelf, gate)
        self.event_log = host_state.event_log
        self.outbox = host_state.outbox
        self.reported_metrics = host_state.reported_metrics
        """The last value of each `ReportMetric`, by name."""
        endpoint.address_of = host_state.address_of
        self._outbound = OutboundRouter(host_state)
        self._serving = ServingHandler(host_state)
        self._barrier = CheckpointBarrier(host_state, self._outbound, self._serving)
        self._placement_handler = PlacementHandler(host_state, self._outbound, self._barrier)
        self._inbound = InboundRouter(host_state, self._barrier, self._placement_handler)
        endpoint.purpose_of = self._inbound.blob_purpose
        self._stepper = MachineStepper(host_state, self._barrier)
        self._was_connected = False

    # -- from the shell --------------------------------------------------------------------

    def on_placement(self, now: float, desired: DesiredJob) -> None:
        """Apply the coordinator's placement table, and its count of stored rounds.

        An older view is ignored, and the current view starts or stops no task.
        """
        host_state = self._host_state
        view = desired.placement.view
        if view < host_state.table.view:
            return
        if view == host_state.table.view:
            if desired.stored_rounds != host_state.acked_round:
                self.on_history_seen(desired.stored_rounds)
            # `grant` holds the job's encryption key, which a restarted coordinator renews even within the same view.
            if desired.grant is not None:
                self.endpoint.on_table_changed(now)
            # A deployment says which versions of a model the job serves.
            deployment_changed = self._serving.deploy(desired.deployment)
            if deployment_changed or desired.grant is not None:
                self._run_until_idle(now)
            return
        self.event_log.record(now, "placement", "", view)
        if self._serving.notify_shutdown(desired.placement):
            self._run_until_idle(now)
        self._placement_handler.apply_placement(now, desired)
        self._serving.clean_up()
        self._serving.deploy(desired.deployment)
        self._inbound.unpark(now)  # handle the messages that were waiting for this table
        self.endpoint.on_table_changed(now)
        host_state.mark_report_changed(urgent=True)
        self._run_until_idle(now)

    def on_request(
        self, now: float, request_id: int, message: Any, user: str = "", run_at_once: RunAtOnce | None = None
    ) -> None:
        """Pass a local inference request to the serving task.

        `request_id` must be unique. `user` is the device that sent the request, and is empty for an HTTP client.
        """
        self._serving.on_request(request_id, message, user)
        self._run_until_idle(now, run_at_once)

    def on_stop(self, now: float) -> None:
        """Prepare for the worker's end: write a deferred checkpoint, and let a serving task answer its requests."""
        self._barrier.flush(now)
        if self._serving.notify_shutdown():
            self._run_until_idle(now)

    def on_nearby(self, now: float, nodes: Mapping[str, float], link: NodeLink) -> None:
        """Tell the tasks of a mobile node which tasks are in range.

        `nodes` maps each node in range, including this one, to the seconds for which it is expected to stay so.
        """
        host_state = self._host_state
        contact_seconds = {peer.task: nodes[peer.node] for peer in host_state.table.live_peers() if peer.node in nodes}
        for name, task in host_state.tasks.items():
            others = {other: seconds_left for other, seconds_left in contact_seconds.items() if other != name}
            host_state.post(name, Nearby(others, task.job_now(now), link))
        self._run_until_idle(now)

    def on_history_seen(self, acked_round: int) -> None:
        """Record that the coordinator has stored the rounds up to `acked_round`. Reports continue after them."""
        self._host_state.acknowledge_rounds(acked_round)
        self._host_state.mark_report_changed(urgent=True)

    def on_frame(self, now: float, route: topics.Route, payload: bytes) -> str | None:
        """Handle a frame from the message bus. Return the reason if it was dropped, or None."""
        if route.kind != self.me.kind:
            self._host_state.count("rejected_unknown_topic_total")  # some brokers deliver more than the filters match
            return None
        reason = self._host_state.sessions.on_frame(now, self._host_state.table, route, payload)
        self._run_until_idle(now)
        return reason

    def on_op_started(self, compute: Compute) -> None:
        """Release the input blobs of an op that has loaded them. Calling this is optional.

        Their memory is then freed as soon as the op lets go of it, unless something else needs it.
        """
        task = self._host_state.tasks.get(compute.task)
        if task is not None and compute.serial in task.running_ops:
            handles: dict[str, Ref] = {name: ref for name, ref in compute.refs.items() if not isinstance(ref, Blob)}
            task.running_ops[compute.serial] = replace(compute, refs=handles)
            collect_garbage(self._host_state)

    def on_op_completed(
        self, now: float, compute: Compute, outputs: dict[str, Any], metrics: Metrics, seconds: float = 0.0
    ) -> None:
        """Handle an op's success. `outputs` are its values by name, and `seconds` is its duration."""
        result = None
        refs: dict[str, Ref] = {}
        if self._host_state.task_of(compute) is not None:
            for name, value in outputs.items():
                # An op that was given a plain Python argument may also return a plain value, which gets no ref.
                if name == "result" and compute.argument is not None:
                    result = value
                    continue
                refs[name] = handle = compute.into.get(name) or self.refs.new_handle()
                if name not in compute.into:
                    self.refs.store(compute.task, handle, value)
        _end_op(self._host_state, compute, OpCompleted(compute.tag, refs, metrics, seconds, result))
        self._run_until_idle(now)

    def on_op_failed(self, now: float, compute: Compute, reason: str) -> None:
        _end_op(self._host_state, compute, OpFailed(compute.tag, printable(reason)))
        self._run_until_idle(now)

    def on_op_withdrawn(self, compute: Compute) -> None:
        """Forget an op that had not begun and will not run."""
        if (task := self._host_state.task_of(compute)) is not None:
            task.running_ops.pop(compute.serial, None)
            task.cancelled_ops.discard(compute.serial)

    def on_persisted(self, now: float, record: CheckpointRecord, replica: bool) -> None:
        """Continue after a checkpoint or a replica has been written to the disk with its blobs."""
        host_state = self._host_state
        self.event_log.record(now, "replica persisted" if replica else "persisted", record.task, record.label)
        if not replica and host_state.take_undone(record):  # a rollback has undone this checkpoint meanwhile
            return
        host_state.end_write(record)
        page_out(host_state, record)  # its large blobs are read from the disk from now on
        if replica:
            self._inbound.on_replica_persisted(now, record)
        else:
            self.checkpoint_index.add(record, replica=False)
            self._barrier.on_persisted(now, record)
        self._run_until_idle(now)
        if not replica:
            collect_garbage(host_state)  # a checkpoint ends a round, whose models are no longer needed

    def should_persist(self, persist: Persist) -> bool:
        """Whether a checkpoint that has waited for the disk should still be written.

        It should not if a rollback has undone it. Nor should a replica of a task that has since moved here, because it
        would displace the task's newer checkpoints.
        """
        if not persist.replica:
            return not self._host_state.take_undone(persist.record)
        if not self._inbound.refuse_if_outdated(persist.record):
            return True
        self._host_state.end_write(persist.record)
        return False

    def on_unwritable(self, now: float, record: CheckpointRecord, replica: bool, reason: str) -> None:
        """Handle a record that can never be written, because the fault lies with the record and not with the disk."""
        host_state = self._host_state
        self.event_log.record(now, "unfit", record.task, reason)
        host_state.count("rejected_unfit_save_total")
        if not replica and host_state.take_undone(record):
            return
        host_state.end_write(record)
        if replica:
            self._inbound.on_replica_unwritable(now, record)
        elif (task := host_state.tasks.get(record.task)) is not None:
            self._stepper.fail(now, task, f"its checkpoint {record.label} cannot be written: {reason}")
        self._run_until_idle(now)

    def on_connected(self, now: float) -> None:
        """Resume sending, and restart the timeouts of replicas and fetches, now that the broker is reachable."""
        self.event_log.record(now, "connected", "")
        self.endpoint.connected(now, self.table.likely_senders() if self._was_connected else ())
        self._was_connected = True
        for timeouts in (self._host_state.replication.timeouts, self._host_state.fetches.timeouts):
            timeouts.connected(now)
        self._run_until_idle(now)

    def on_disconnected(self, now: float) -> None:
        self.event_log.record(now, "disconnected", "")
        self.endpoint.disconnected(now)
        for timeouts in (self._host_state.replication.timeouts, self._host_state.fetches.timeouts):
            timeouts.disconnected()

    def on_timer(self, now: float) -> None:
        """Fire the timers that are due. Call this when `next_timer()` is reached. Extra calls do no harm."""
        self._host_state.sessions.expire(now)  # those of clients that send requests to the job
        self.endpoint.on_timer(now)
        self._barrier.on_timer(now)
        if self._placement_handler.expire_fetches(now):
            self._inbound.unpark(now)
        for task in self._host_state.tasks.values():
            if task.wake_at is not None and task.job_now(now) >= task.wake_at:
                task.wake_at = None
                self._host_state.post(task.peer.task, TimerFired())
        self._run_until_idle(now)

    def next_timer(self) -> float | None:
        """Return the host time at which `on_timer` is next due, or None if no timer is set."""
        earliest = self.endpoint.next_timer()
        host_state = self._host_state
        checkpoint_timer = min(
            host_state.replication.timeouts.next_timer(),
            host_state.replication.pacing.wake_at,
            host_state.fetches.timeouts.next_timer(),
            self._barrier.flush_at,
        )
        if checkpoint_timer < (math.inf if earliest is None else earliest):
            earliest = checkpoint_timer
        for task in host_state.tasks.values():
            wake_time = task.wake_at_host_time
            if wake_time is not None and (earliest is None or wake_time < earliest):
                earliest = wake_time
        return earliest

    def take_effects(self) -> list[Effect]:
        """Return the effects since the last call, in order."""
        return self._host_state.take_effects()

    # -- reports ---------------------------------------------------------------------------

    def task_states(self, now: float) -> tuple[TaskState, ...]:
        """Return the status of each running task, and of each earlier task whose checkpoints are still here."""
        host_state = self._host_state
        states = []
        for name, task in host_state.tasks.items():
            job_now = task.job_now(now)
            history, has_more = host_state.rounds_to_report(task) if name == self.table.root else ((), False)
            has_pending_work = bool(
                task.running_ops or task.pending_writes or task.held_commands or task.pending_result
            )
            states.append(
                TaskState(
                    task=name,
                    since_view=task.peer.since,
                    checkpoint_labels=self.checkpoint_index.labels(name),
                    round=task.machine.progress(),
                    # After the root's machine has ended, a collector may still gather the nodes' personalised models.
                    waiting=None if task.finished else (task.collector or task.machine).waiting(job_now),
                    now=job_now,
                    history=history,
                    finished=task.finished and not has_more,
                    reason=task.failure_reason,
                    status_note="" if task.finished else task.machine.status_note(),
                    busy=has_pending_work or self.outbox.has_in_flight(name),
                    op_failure=host_state.op_faults[name].worst_failure if name in host_state.op_faults else None,
                    refusing_holders=host_state.replication.refusing_holders(name),
                    serving=None if task.finished else task.machine.serving(),
                )
            )
        # The coordinator may need the checkpoints of tasks that ran here earlier.
        for name in sorted(self.checkpoint_index.local_tasks() - host_state.tasks.keys()):
            states.append(TaskState(task=name, since_view=0, checkpoint_labels=self.checkpoint_index.labels(name)))
        return tuple(states)

    def rounds(self) -> dict[str, int]:
        """Return the round that each task is working on."""
        return {name: task.machine.progress() for name, task in self._host_state.tasks.items()}

    @property
    def round(self) -> int | None:
        """The newest round that a local task is working on, or None if there is no task."""
        newest = None
        for task in self._host_state.tasks.values():
            round_number = task.machine.progress()
            if newest is None or round_number > newest:
                newest = round_number
        return newest

    def replica_states(self) -> tuple[ReplicaState, ...]:
        return tuple(ReplicaState(task, labels) for task, labels in self.checkpoint_index.replicas())

    @property
    def spooled_bytes(self) -> int:
        """The size of the spooled updates, which no safe checkpoint of the root covers yet."""
        sends = [send for task in self._host_state.tasks.values() for send in task.spool.recent]
        return sum(ref.size for send in sends for ref in refs_in(send.message) if isinstance(ref, Blob))

    @property
    def backlog(self) -> int:
        """The number of messages and events that are waiting to be handled."""
        host_state = self._host_state
        return len(host_state.queue) + len(host_state.parked) + sum(map(len, host_state.early_events.values()))

    @property
    def problems(self) -> tuple[str, ...]:
        """Human-readable descriptions of what is wrong between this node and others."""
        return (
            *self.outbox.send_errors.values(),
            *self._host_state.problems.values(),
            *self.endpoint.problems,
        )

    @property
    def table(self) -> PlacementTable:
        return self._host_state.table

    @property
    def view(self) -> int:
        return self._host_state.table.view

    @property
    def root_safe_label(self) -> int:
        """The label of the root's newest checkpoint that is known to be safe, or -1 if there is none."""
        return self._host_state.root_safe_label

    def row_permissions(self) -> RowPermissions:
        """Return between which slots raw rows may move now."""
        return self._host_state.consent_gate.row_permissions(self.table)

    @property
    def counters(self) -> dict[str, float]:
        return self._serving.counters

    @property
    def served_versions(self) -> ServedVersions:
        return self._serving.served_versions

    def take_request_sample(self, max_requests: int) -> Any:
        """Return a sample of the requests served since the last call (see `Machine.take_request_sample`)."""
        return self._serving.take_request_sample(max_requests)

    # -- for debugging ---------------------------------------------------------------------

    def recent_events(self, task: str = "") -> Iterator[str]:
        """Return log lines about the recent events of one task, or of all tasks."""
        return self.event_log.format_lines(task)

    # -- event loop ------------------------------------------------------------------------

    def _run_until_idle(self, now: float, run_at_once: RunAtOnce | None = None) -> None:
        """Handle messages and events until none is left, then collect garbage if that is worthwhile."""
        host_state = self._host_state
        sent_before_checkpoint = False
        # The endpoint goes first, with its messages, acknowledgements and refusals. Each iteration then handles one
        # event of one task with all its commands, which may give the endpoint more to do.
        while True:
            if arrivals := self.endpoint.take_arrivals():
                self._handle_endpoint_outputs(now, arrivals)
            if self._handle_endpoint_outputs(now, self.endpoint.take()):
                self._outbound.retry_refused(now)
                continue
            if not host_state.queue:
                break
            name, epoch, event = host_state.queue.popleft()
            task = host_state.tasks.get(name)
            if task is None or task.epoch != epoch or task.finished:
                continue
            self.event_log.record(now, type(event).__name__, name, event)
            writes_before = task.writes_begun
            self._stepper.step(now, task, event, run_at_once)
            # Values that were sent before a checkpoint should be freed now, not when its write has finished.
            if task.writes_begun > writes_before and not task.held_commands:
                sent_before_checkpoint = True
            if task.pending_rollback is not None:
                self._placement_handler.roll_back(now, task)
        self._serving.clean_up()
        if self.endpoint.take_freed() or sent_before_checkpoint or self.refs.needs_gc:
            collect_garbage(host_state)

    def _handle_endpoint_outputs(self, now: float, outputs: list[EndpointOutput]) -> bool:
        """Dispatch the endpoint's outputs. Return whether a refused message should be retried."""
        host_state = self._host_state
        retry = False
        for output in outputs:
            match output:
                case PublishFrame():
                    host_state.emit(output)
                case MessageArrived(message):
                    try:
                        self._inbound.on_message(now, message)
                    except Exception as error:  # a bad message from another node must not end this process
                        host_state.emit(LogError(f"a message from {message.node}", error))
                        host_state.refuse(message, "faulty")
                case MessageAcked(key, node):
                    self._barrier.on_acked(now, key, node)
                case MessageRefused(key, node, reason):
                    host_state.count(f"refused_{reason if reason in COUNTED_REFUSALS else 'other'}_total")
                    self.event_log.record(now, "refused", "", (node, reason))
                    if reason in RETRYABLE_REFUSALS and host_state.outbox.keep_for_retry(key, node):
                        retry = True
                    elif reason not in OUTDATED_REFUSALS:
                        self._barrier.on_refused(now, key, node, reason)
        return retry
