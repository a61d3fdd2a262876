"""The host of a job's tasks on one node: runs machines between a shell and the endpoint. Sans-IO.

A shell (the live worker, the simulator) calls the handlers with `now` (its own monotonic seconds), performs the effects of
`take()` in order, and reports their ends by further handlers. Effects:

- `PublishFrame(topic, payload, plane)` (from the endpoint): publish the frame on the bus;
- `Compute(...)`: run an op after all earlier ones, store outputs named in `into` with `refs.store` at once, then `on_op_completed` or `on_op_failed`;
- `WithdrawCompute(serial)`: do not run that op if it has not begun, then `on_op_withdrawn`;
- `Persist(record)`: write the record and its blobs durably, keep the labels of `checkpoints.index.kept`, then `on_persisted`, or `on_unwritable`;
- `Listen(casts)`: subscribe to the casts to these roles by these nodes, and no others;
- `Respond(ticket, message)`: the end of an `on_request`;
- `LogError(where, error)`: log the error of this program;
- `ReportChanged(urgent)`: the worker's report changed (see `task_states`).

Parts, each of which knows only earlier ones: `state` (what they share), `outbound` (sends), `barrier` (commands, Saves, replicas),
`placement_changes` (tables; the order of its steps), `inbound` (letters). The host has the handlers and the loop. A handler takes over its
event, then repeats until none is left: letters of the endpoint, acknowledgements, refusals, then one event of one task with all
its commands; last, unreachable values are swept.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from msgspec.structs import replace

from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import CheckpointRecord, Program
from fog_common.runtime.delivery.consent_gate import RowConsentGate, RowPermissions
from fog_common.runtime.delivery.unacknowledged import HostOutbox
from fog_common.runtime.effects import Compute, Effect, LogError, Persist
from fog_common.runtime.host.barrier import CheckpointBarrier
from fog_common.runtime.host.garbage_collection import collect_garbage, page_out
from fog_common.runtime.host.inbound import InboundRouter
from fog_common.runtime.host.outbound import OutboundRouter
from fog_common.runtime.host.placement_changes import PlacementHandler
from fog_common.runtime.host.serving import ServingHandler
from fog_common.runtime.host.state import RETRYABLE_REFUSALS, HostState
from fog_common.runtime.host.stepping import MachineStepper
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


def task_states(host_state: HostState, now: float) -> tuple[TaskState, ...]:
    states = []
    for name, task in host_state.tasks.items():
        job_now = task.job_now(now)
        history, has_more = host_state.rounds_to_report(task) if name == host_state.table.root else ((), False)
        states.append(
            TaskState(
                task=name,
                since_view=task.peer.since,
                checkpoint_labels=host_state.checkpoint_index.labels(name),
                round=task.machine.progress(),
                waiting=None if task.finished else (task.collector or task.machine).waiting(job_now),
                now=job_now,
                history=history,
                finished=task.finished and not has_more,
                reason=task.failure_reason,
                status_note="" if task.finished else task.machine.status_note(),
                busy=bool(task.running_ops or task.pending_writes or task.held_commands or task.pending_result)
                or host_state.outbox.has_in_flight(name),
                op_failure=host_state.op_faults[name].worst_failure if name in host_state.op_faults else None,
                refusing_holders=host_state.replication.refusing_holders(name),
                serving=None if task.finished else task.machine.serving(),
            )
        )
    running = {state.task for state in states}
    for name in sorted(
        host_state.checkpoint_index.local_tasks() - running
    ):  # earlier tasks, whose Saves the coordinator may need
        states.append(TaskState(task=name, since_view=0, checkpoint_labels=host_state.checkpoint_index.labels(name)))
    return tuple(states)


def _store_outputs(
    host_state: HostState, compute: Compute, outputs: dict[str, Any], metrics: Metrics, seconds: float
) -> OpCompleted:
    """Store the outputs of an op that is done; returns its event."""
    task, result = host_state.tasks.get(compute.task), None
    refs: dict[str, Ref] = {}
    if task is not None and task.epoch == compute.epoch:
        for name, value in outputs.items():
            if name == "result" and compute.argument is not None:
                result = value
                continue
            refs[name] = handle = compute.into.get(name) or host_state.refs.new_handle()
            if name not in compute.into:
                host_state.refs.store(compute.task, handle, value)
    return OpCompleted(compute.tag, refs, metrics, seconds, result)


def _end_op(host_state: HostState, compute: Compute, event: OpCompleted | OpFailed) -> None:
    """Give the event to the task, unless that has cancelled the op or gone back, and note it for the task's present round."""
    host_state.refs.record_consumed(compute.refs.values())
    task = host_state.tasks.get(compute.task)
    if task is None or task.epoch != compute.epoch or task.running_ops.pop(compute.serial, None) is None:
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
"""Refusals that a newer table, or a newer letter, makes good."""
COUNTED_REFUSALS: Final = (
    RETRYABLE_REFUSALS
    | OUTDATED_REFUSALS
    | {"wrong_role", "no_consent", "faulty", "malformed", "wrong_hash", "too_large", NO_BASE}
)
"""Reasons that are counted by name; any other is a text of another node."""


class Host:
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
        """build: makes the initial machine of a task. incarnation: of this worker process, from 1. gate: for rows; the default lets none pass."""
        self.me = me
        self.job = job
        self.refs = refs
        self.endpoint = endpoint
        self.checkpoint_index = shelf
        self._host_state = HostState(me, job, incarnation, program, build, refs, endpoint, shelf, gate)
        self.event_log = self._host_state.event_log
        endpoint.address_of = self._host_state.address_of
        self._outbound = OutboundRouter(self._host_state)
        self._serving = ServingHandler(self._host_state)
        self._barrier = CheckpointBarrier(self._host_state, self._outbound, self._serving)
        self._placement_handler = PlacementHandler(self._host_state, self._outbound, self._barrier)
        self._inbound = InboundRouter(self._host_state, self._barrier, self._placement_handler)
        endpoint.purpose_of = self._inbound.blob_purpose
        self._stepper = MachineStepper(self._host_state, self._barrier)
        self._was_connected = False

    # -- from the shell --------------------------------------------------------------------

    def on_placement(self, now: float, desired: DesiredJob) -> None:
        """Take over a table of the coordinator, and the rounds that it has. An older view is ignored; the same view changes no task."""
        host_state, view = self._host_state, desired.placement.view
        if view <= host_state.table.view:
            if view == host_state.table.view and desired.stored_rounds != host_state.acked_round:
                self.on_history_seen(desired.stored_rounds)
            if (
                view == host_state.table.view and desired.grant is not None
            ):  # another process of the coordinator has another key
                self.endpoint.on_table_changed(now)
            if view == host_state.table.view and (
                self._serving.deploy(desired.deployment) or desired.grant is not None
            ):
                self._run_until_idle(now)
            return
        host_state.event_log.record(now, "placement", "", view)
        if self._serving.notify_shutdown(desired.placement):
            self._run_until_idle(now)
        self._placement_handler.apply_placement(now, desired)
        self._serving.clean_up()
        self._serving.deploy(desired.deployment)
        self._inbound.unpark(now)
        self.endpoint.on_table_changed(now)
        host_state.mark_report_changed(urgent=True)
        self._run_until_idle(now)

    def on_request(self, now: float, request_id: int, message: Any, user: str = "") -> None:
        """A request of this node to its task that serves. ticket: new for each. user: as in Requested."""
        self._serving.on_request(request_id, message, user)
        self._run_until_idle(now)

    def on_stop(self, now: float) -> None:
        """The worker is about to end: a task that serves replies to the requests that it has, and a deferred checkpoint is written."""
        self._barrier.flush(now)
        if self._serving.notify_shutdown():
            self._run_until_idle(now)

    def on_nearby(self, now: float, nodes: Mapping[str, float], link: NodeLink) -> None:
        """This node moves. nodes: those in its range, itself included -> seconds for which each is expected to stay so."""
        host_state = self._host_state
        contact_seconds = {peer.task: nodes[peer.node] for peer in host_state.table.live_peers() if peer.node in nodes}
        for name, task in host_state.tasks.items():
            host_state.post(
                name,
                Nearby(
                    {other: seconds_left for other, seconds_left in contact_seconds.items() if other != name},
                    task.job_now(now),
                    link,
                ),
            )
        self._run_until_idle(now)

    def on_history_seen(self, acked_round: int) -> None:
        """The coordinator has the rounds up to `acked_round` durably; reports continue with the next ones."""
        self._host_state.acknowledge_rounds(acked_round)
        self._host_state.mark_report_changed(urgent=True)

    def on_frame(self, now: float, route: topics.Route, payload: bytes) -> str | None:
        """A frame of the bus for this host's inbox. Returns None, or why it was dropped."""
        if route.kind != self.me.kind:
            self._host_state.count("rejected_unknown_topic_total")  # some brokers deliver more than the filters match
            return None
        reason = self._host_state.sessions.on_frame(now, self._host_state.table, route, payload)
        self._run_until_idle(now)
        return reason

    def on_op_started(self, compute: Compute) -> None:
        """The op has its inputs, so their bytes are freed as soon as it lets go of them, unless something else needs them. Optional."""
        task = self._host_state.tasks.get(compute.task)
        if task is not None and compute.serial in task.running_ops:
            task.running_ops[compute.serial] = replace(
                compute, refs={name: ref for name, ref in compute.refs.items() if not isinstance(ref, Blob)}
            )
            collect_garbage(self._host_state)

    def on_op_completed(
        self, now: float, compute: Compute, outputs: dict[str, Any], metrics: Metrics, seconds: float = 0.0
    ) -> None:
        """The op is done. outputs: its values by name. seconds: its duration."""
        _end_op(self._host_state, compute, _store_outputs(self._host_state, compute, outputs, metrics, seconds))
        self._run_until_idle(now)

    def on_op_failed(self, now: float, compute: Compute, reason: str) -> None:
        """The op ended with an error."""
        _end_op(self._host_state, compute, OpFailed(compute.tag, printable(reason)))
        self._run_until_idle(now)

    def on_op_withdrawn(self, compute: Compute) -> None:
        """The op had not begun, and will not run."""
        task = self._host_state.tasks.get(compute.task)
        if task is not None and task.epoch == compute.epoch:
            task.running_ops.pop(compute.serial, None)
            task.cancelled_ops.discard(compute.serial)

    def on_persisted(self, now: float, record: CheckpointRecord, replica: bool) -> None:
        """The record and its blobs are on disk."""
        host_state = self._host_state
        host_state.event_log.record(now, "replica persisted" if replica else "persisted", record.task, record.label)
        if not replica and host_state.take_undone(record):
            return
        host_state.end_write(record)
        page_out(host_state, record)
        if replica:
            self._inbound.on_replica_persisted(now, record)
        else:
            self.checkpoint_index.add(record, replica=False)
            self._barrier.on_persisted(now, record)
        self._run_until_idle(now)
        if not replica:
            collect_garbage(host_state)  # a Save ends a round, whose models are not needed any more

    def should_persist(self, persist: Persist) -> bool:
        """Whether a Save that waited for the disk is still to be written.

        It is not if a Rewind has undone it; a copy of a task that runs here meanwhile would undo its own Saves.
        """
        if not persist.replica:
            return not self._host_state.take_undone(persist.record)
        if not self._inbound.refuse_if_outdated(persist.record):
            return True
        self._host_state.end_write(persist.record)
        return False

    def on_unwritable(self, now: float, record: CheckpointRecord, replica: bool, reason: str) -> None:
        """The record cannot be written, however often it is tried: something is wrong with it, and not with the disk."""
        host_state = self._host_state
        host_state.event_log.record(now, "unfit", record.task, reason)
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
        self._host_state.event_log.record(now, "connected", "")
        self.endpoint.connected(now, self._host_state.table.likely_senders() if self._was_connected else ())
        self._was_connected = True
        for timeouts in (self._host_state.replication.timeouts, self._host_state.fetches.timeouts):
            timeouts.connected(now)
        self._run_until_idle(now)

    def on_disconnected(self, now: float) -> None:
        self._host_state.event_log.record(now, "disconnected", "")
        self.endpoint.disconnected(now)
        for timeouts in (self._host_state.replication.timeouts, self._host_state.fetches.timeouts):
            timeouts.disconnected()

    def on_timer(self, now: float) -> None:
        """Call when `next_timer()` is reached (or at any other time)."""
        self._host_state.sessions.expire(now)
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
        """Host time at which `on_timer` is due; None without a timer."""
        earliest = self.endpoint.next_timer()
        checkpoint_timer = min(
            self._host_state.replication.timeouts.next_timer(),
            self._host_state.fetches.timeouts.next_timer(),
            self._barrier.flush_at,
        )
        if checkpoint_timer < (math.inf if earliest is None else earliest):
            earliest = checkpoint_timer
        for task in self._host_state.tasks.values():
            if (wake_time := task.wake_at_host_time) is not None and (earliest is None or wake_time < earliest):
                earliest = wake_time
        return earliest

    def take_effects(self) -> list[Effect]:
        """The effects since the last call, in order."""
        return self._host_state.take_effects()

    # -- reports ---------------------------------------------------------------------------

    def task_states(self, now: float) -> tuple[TaskState, ...]:
        """States of all tasks of this host, and of earlier tasks whose Saves are still on this disk."""
        return task_states(self._host_state, now)

    def rounds(self) -> dict[str, int]:
        """Task -> the round that its machine is in."""
        return {name: task.machine.progress() for name, task in self._host_state.tasks.items()}

    @property
    def round(self) -> int | None:
        """The newest round that a task here is in; None without a task."""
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
        """Bytes in the spools, which hold updates that the root has not saved yet."""
        sends = [send for task in self._host_state.tasks.values() for send in task.spool.recent]
        return sum(ref.size for send in sends for ref in refs_in(send.message) if isinstance(ref, Blob))

    @property
    def backlog(self) -> int:
        """Number of waiting letters and events."""
        host_state = self._host_state
        return len(host_state.queue) + len(host_state.parked) + sum(map(len, host_state.early_events.values()))

    @property
    def problems(self) -> tuple[str, ...]:
        """What is wrong between this node and others, each as a sentence for a person."""
        return (
            *self._host_state.outbox.send_errors.values(),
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
        """Newest label of the root that is known to be safe; -1 without one."""
        return self._host_state.root_safe_label

    def row_permissions(self) -> RowPermissions:
        """Between which slots rows may move by the present table."""
        return self._host_state.consent_gate.row_permissions(self._host_state.table)

    @property
    def outbox(self) -> HostOutbox:
        return self._host_state.outbox

    @property
    def counters(self) -> dict[str, float]:
        return self._serving.counters

    @property
    def served_versions(self) -> ServedVersions:
        return self._serving.served_versions

    def take_request_sample(self, max_requests: int) -> Any:
        """See Machine.take_request_sample."""
        return self._serving.take_request_sample(max_requests)

    @property
    def reported_metrics(self) -> dict[str, float]:
        """Last value of every `Measure`, by name."""
        return self._host_state.reported_metrics

    # -- for debugging ---------------------------------------------------------------------

    def recent_events(self, task: str = "") -> Iterator[str]:
        """Lines about the last stimuli of one task, or of all."""
        return self._host_state.event_log.format_lines(task)

    def validate(self) -> list[str]:
        """Violated invariants, one line each; must be [] between two handlers."""
        return self._host_state.validate()

    # -- the loop --------------------------------------------------------------------------

    def _run_until_idle(self, now: float) -> None:
        """Handle letters and events until none is left."""
        host_state, sent_before_checkpoint = self._host_state, False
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
            host_state.event_log.record(now, type(event).__name__, name, event)
            writes_before = task.writes_begun
            self._stepper.step(now, task, event)
            sent_before_checkpoint |= (
                task.writes_begun > writes_before and not task.held_commands
            )  # values that have left are not kept until the disk is done
            if task.pending_rollback is not None:
                self._placement_handler.roll_back(now, task)
        self._serving.clean_up()
        if self.endpoint.take_freed() or sent_before_checkpoint or self.refs.needs_gc:
            collect_garbage(host_state)

    def _handle_endpoint_outputs(self, now: float, outputs: list[EndpointOutput]) -> bool:
        """Take the outputs of the endpoint; returns whether a refused letter is to be tried again."""
        host_state, retry = self._host_state, False
        for output in outputs:
            match output:
                case PublishFrame():
                    host_state.emit(output)
                case MessageArrived(message):
                    try:
                        self._inbound.on_message(now, message)
                    except Exception as error:  # what another node wrote costs that letter, and not this process
                        host_state.emit(LogError(f"a message from {message.node}", error))
                        host_state.refuse(message, "faulty")
                case MessageAcked(key, node):
                    self._barrier.on_acked(now, key, node)
                case MessageRefused(key, node, reason):
                    host_state.count(f"refused_{reason if reason in COUNTED_REFUSALS else 'other'}_total")
                    host_state.event_log.record(now, "refused", "", (node, reason))
                    if reason in RETRYABLE_REFUSALS and host_state.outbox.keep_for_retry(key, node):
                        retry = True
                    elif reason not in OUTDATED_REFUSALS:
                        self._barrier.on_refused(now, key, node, reason)
        return retry
