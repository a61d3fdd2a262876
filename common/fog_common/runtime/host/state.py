"""The state that the parts of a host share: its tasks, its placement table, queued events and pending effects."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import CheckpointRecord, MethodCodec, Program
from fog_common.runtime.delivery.consent_gate import RowConsentGate
from fog_common.runtime.delivery.ingress_sessions import IngressSessions
from fog_common.runtime.delivery.recent_blobs import RecentBlobs
from fog_common.runtime.delivery.unacknowledged import HostOutbox
from fog_common.runtime.delivery.undelivered import UndeliveredMessages
from fog_common.runtime.effects import Compute, Effect, ReportChanged, WithdrawCompute
from fog_common.runtime.host.task import RunningTask
from fog_common.runtime.machine import Delivered, Event, Machine, Peer, RoundRecord
from fog_common.runtime.placement_table import PlacementTable
from fog_common.runtime.refs import RefStore
from fog_common.runtime.replicas.fetches import CheckpointFetcher
from fog_common.runtime.replicas.replication import Replication
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, ReceivedMessage
from fog_common.wire.control.op_failures import OpFailureTracker

MAX_LOGGED_EVENTS: Final = 200
_DISABLED_LOG: Final[deque[Any]] = deque(maxlen=0)


class EventLog:
    """A bounded, cheap, in-memory log of a host's recent events, for debugging."""

    def __init__(self) -> None:
        self._log: deque[tuple[float, str, str, Any]] = deque(maxlen=MAX_LOGGED_EVENTS)
        self._detailed = True

    def disable(self) -> None:
        self._log = _DISABLED_LOG

    def omit_details(self) -> None:
        """Record only the kind of each event from now on, because a serving task's events contain users' inputs."""
        self._detailed = False

    def record(self, now: float, kind: str, task: str, detail: Any = "") -> None:
        """Record an event. `task` is empty if it concerns all tasks. `detail` is formatted only by `format_lines`."""
        self._log.append((now, kind, task, detail if self._detailed else ""))

    def format_lines(self, task: str = "") -> Iterator[str]:
        """Yield `time kind task detail` for each event, oldest first. If `task` is given, skip those of other tasks."""
        for now, kind, name, detail in self._log:
            if not task or name in ("", task):
                yield f"{now:.3f} {kind} {name} {detail}".rstrip()


NOTICE_INTERVAL_CHECKPOINTS: Final = 8
"""How many safe checkpoints of the root a downstream node may miss before it is sent a `SafeLabelNotice`."""


class QuietNodeTracker:
    """Finds the downstream nodes (those whose tasks have their parent here) that have had no message for a while.

    The root's safe label travels in the headers of ordinary messages, so these nodes need a separate notice.
    """

    def __init__(self) -> None:
        self._missed: dict[str, int] = {}
        """For each node, how many checkpoints have become safe since the last message to it."""

    def take_due_nodes(self, table: PlacementTable, messaged_nodes: set[str]) -> list[Address]:
        """Count one more safe checkpoint, and return the nodes that are due a notice.

        `messaged_nodes` holds the nodes that were sent a message since the last call. This method clears it.
        """
        missed = {
            peer.node: self._missed.get(peer.node, 0) + 1
            for peer in table.downstream_peers
            if peer.node not in messaged_nodes
        }
        messaged_nodes.clear()
        due = [
            table.address(peer)
            for peer in table.downstream_peers
            if missed.get(peer.node, 0) >= NOTICE_INTERVAL_CHECKPOINTS
        ]
        self._missed = {node: 0 if count >= NOTICE_INTERVAL_CHECKPOINTS else count for node, count in missed.items()}
        return due


MAX_PARKED_BYTES: Final = 256 << 20
MIN_PARKED_BYTES_PER_NODE: Final = 1 << 20
"""The quota that each node has at least, however many nodes have parked messages."""
MAX_PARKED_PER_NODE: Final = 256
"""The most parked messages from one node."""
MESSAGE_OVERHEAD_BYTES: Final = 500
"""The memory that a message takes in addition to its body and blobs."""


class ParkedMessages:
    """Incoming messages that wait for a newer table or for their task to start.

    Each node has a quota, so that no sender can crowd out another. A node's first message is always kept, whatever its
    size. Further ones must fit into its equal share of `MAX_PARKED_BYTES`.
    """

    def __init__(self) -> None:
        self._messages: list[ReceivedMessage] = []
        self._usage_by_node: dict[str, tuple[int, int]] = {}
        """The (count, bytes) of each node's parked messages."""

    def add(self, message: ReceivedMessage) -> bool:
        """Park a message. Return False if its node's quota is used up."""
        count, size = self._usage_by_node.get(message.node, (0, 0))
        size += MESSAGE_OVERHEAD_BYTES + len(message.content.body) + sum(meta.size for meta in message.content.blobs)
        if count:
            quota_bytes = max(MIN_PARKED_BYTES_PER_NODE, MAX_PARKED_BYTES // len(self._usage_by_node))
            if count >= MAX_PARKED_PER_NODE or size > quota_bytes:
                return False
        self._usage_by_node[message.node] = count + 1, size
        self._messages.append(message)
        return True

    def take(self) -> list[ReceivedMessage]:
        """Remove and return all messages, oldest first."""
        messages, self._messages = self._messages, []
        self._usage_by_node = {}
        return messages

    def __iter__(self) -> Iterator[ReceivedMessage]:
        return iter(self._messages)

    def __len__(self) -> int:
        return len(self._messages)


RETRYABLE_REFUSALS: Final = frozenset({"not_placed", "no_such_task"})
"""Refusals that mean that the two hosts have different tables, so that a task's message is sent again."""


class HostState:
    """The mutable state of one `Host`, whose docstring describes the phases and invariants."""

    __slots__ = (
        "_effects",
        "_last_epoch",
        "_last_serial",
        "_report_urgency",
        "acked_round",
        "acked_round_at_rollback",
        "build_machine",
        "checkpoint_index",
        "clock_anchor",
        "codec",
        "consent_gate",
        "counters",
        "early_events",
        "endpoint",
        "event_log",
        "expected_replica_blobs",
        "faults_by_node",
        "fetches",
        "incarnation",
        "job",
        "me",
        "op_faults",
        "outbox",
        "parked",
        "persisting",
        "problems",
        "program",
        "queue",
        "quiet_nodes",
        "recent_blobs",
        "refs",
        "replica_messages",
        "replication",
        "reported_metrics",
        "rollbacks",
        "root_safe_label",
        "sessions",
        "table",
        "tasks",
        "undelivered",
        "undone_writes",
    )

    def __init__(
        self,
        me: Address,
        job: str,
        incarnation: int,
        program: Program,
        build_machine: Callable[[Peer], Machine],
        refs: RefStore,
        endpoint: Endpoint,
        checkpoint_index: CheckpointIndex,
        consent_gate: RowConsentGate,
    ) -> None:
        self.me = me
        self.job = job
        self.incarnation = incarnation
        """The number of this worker process among the job's successive workers on this node."""
        self.refs = refs
        self.endpoint = endpoint
        self.checkpoint_index = checkpoint_index
        self.build_machine = build_machine
        self.program = program
        """The learning method's state machines, message types and options."""
        self.consent_gate = consent_gate
        self.codec = MethodCodec(program)
        self.outbox = HostOutbox(endpoint, self.codec)
        self.sessions = IngressSessions(endpoint, self.outbox)
        """The sessions of clients that run no task, but may send requests to the job."""
        self.replication = Replication(self.outbox, refs.blobs, checkpoint_index, program.paces_replicas)
        self.fetches = CheckpointFetcher(self.outbox)
        self.undelivered = UndeliveredMessages()
        self.table = PlacementTable(me, incarnation)
        self.tasks: dict[str, RunningTask] = {}
        self.op_faults: dict[str, OpFailureTracker] = {}
        """The failed ops of each task. They survive a rollback."""
        self.root_safe_label = -1
        """The label of the root's newest safe checkpoint, or -1 if none is known."""
        self.rollbacks = 0
        """How often the root has rolled back since it was placed. A safe label in a message counts only if it comes
        with the newest count.
        """
        self.acked_round = 0
        """The last round of this instance of the root that the coordinator has acknowledged."""
        self.acked_round_at_rollback: int | None = None
        """The value of `acked_round` when the root rolled back to an earlier round. Until `acked_round` changes, it
        says nothing about the rounds that have been closed since.
        """
        self.clock_anchor = (0.0, 0.0)
        """A host time and the job time at that moment."""
        self.persisting: list[CheckpointRecord] = []
        """The records that are being written, oldest first. A task may write one label several times."""
        self.undone_writes: list[CheckpointRecord] = []
        """The checkpoints that a rollback has undone while they were being written."""
        self.recent_blobs = RecentBlobs()
        self.expected_replica_blobs: dict[str, set[str]] = {}
        """For each task whose replicas are held here, the blobs of its newest message that had any. They stay in memory
        because its next replica probably refers to them.
        """
        self.replica_messages: dict[tuple[str, int], ReceivedMessage] = {}
        """The messages whose replicas are being written, by (task, label). They are acknowledged afterwards."""
        self.queue: deque[tuple[str, int, Event]] = deque()
        """The events to deliver, in order, as (task, its epoch, event)."""
        self.early_events: dict[str, list[Event]] = {}
        """The events for local tasks that have not started yet."""
        self.parked = ParkedMessages()
        self.quiet_nodes = QuietNodeTracker()
        self.problems: dict[str, str] = {}
        """A human-readable description of what is wrong, by task or node."""
        self.faults_by_node: dict[str, int] = {}
        """How many messages from each node have raised errors in local tasks."""
        self.counters: dict[str, float] = {}
        self.reported_metrics: dict[str, float] = {}
        self.event_log = EventLog()
        self._effects: list[Effect] = []
        self._report_urgency: bool | None = None
        """Whether the change of the worker's status report is urgent, or None if it has not changed."""
        self._last_epoch = 0
        """Epochs number the task instances that this host starts, so that events for an earlier one are ignored."""
        self._last_serial = 0
        """Serials number the ops that this host requests."""

    # -- events ----------------------------------------------------------------------------

    def post(self, name: str, event: Event) -> None:
        """Queue an event for a local task. Until the task starts, messages wait and other events are dropped."""
        task = self.tasks.get(name)
        if task is not None:
            self.queue.append((name, task.epoch, event))
        elif isinstance(event, Delivered) and self.table.is_local(name):
            self.early_events.setdefault(name, []).append(event)

    def post_early_events(self, name: str) -> None:
        """Queue the messages that other local tasks sent before this task had started."""
        for event in self.early_events.pop(name, []):
            self.post(name, event)

    # -- tasks -----------------------------------------------------------------------------

    @property
    def root_task(self) -> RunningTask | None:
        """The job's root, if it runs here."""
        return self.tasks.get(self.table.root)

    def acknowledge_rounds(self, acked_round: int) -> None:
        """Record that the coordinator has stored the root's rounds up to `acked_round`.

        The root keeps the record of each closed (completed) round until then. The number applies only to the root
        instance in the current table, and is taken as 0 if the root is elsewhere. After a rollback the number is
        ignored until it changes, because it would discard the records of rounds that the root has closed again.
        """
        self.acked_round = acked_round if self.table.is_local(self.table.root) else 0
        if self.acked_round == self.acked_round_at_rollback:
            return
        self.acked_round_at_rollback = None
        if (root := self.root_task) is not None:
            root.closed_rounds.acknowledge(self.acked_round)

    def load_closed_rounds(self, task: str, record: CheckpointRecord | None) -> ClosedRounds:
        """Return the closed rounds of a task that starts from `record`, or from scratch if that is None."""
        closed_rounds = ClosedRounds(self.refs.blobs, b"" if record is None else record.rounds)
        if task == self.table.root and self.acked_round != self.acked_round_at_rollback:
            closed_rounds.acknowledge(self.acked_round)
        return closed_rounds

    def rounds_to_report(self, root: RunningTask) -> tuple[tuple[RoundRecord, ...], bool]:
        """Return the root's rounds for the next report, and whether more are waiting.

        After a rollback, the rounds below the coordinator's old count are reported first, so that the count changes.
        """
        if self.acked_round_at_rollback is not None:
            last_round = min(self.root_safe_label, self.acked_round_at_rollback - 1)
            earlier_rounds, _ = root.closed_rounds.next_report(last_round)
            if earlier_rounds:
                return earlier_rounds, True
        return root.closed_rounds.next_report(self.root_safe_label)

    @property
    def lockstep_safe_label(self) -> int | None:
        """The value for `CheckpointRecord.root_safe_label`, which only lockstep methods store."""
        return self.root_safe_label if self.program.lockstep else None

    def undo_writes(self, task: RunningTask, above: int) -> None:
        """Mark the task's pending writes above this label as undone."""
        for record in [record for record in task.pending_writes if record.label > above]:
            task.pending_writes.remove(record)
            self.undone_writes.append(record)
            self.end_write(record)

    def end_write(self, record: CheckpointRecord) -> None:
        """Record that the checkpoint is no longer being written."""
        self.persisting = [other for other in self.persisting if other is not record]

    def take_undone(self, record: CheckpointRecord) -> bool:
        """Return whether a rollback has undone this write, which is ending now, and forget it."""
        count_before = len(self.undone_writes)
        self.undone_writes = [other for other in self.undone_writes if other is not record]
        return len(self.undone_writes) < count_before

    def update_endpoint_header(self, now: float) -> None:
        """Put the current view and the root's safe label into the headers of outgoing messages.

        `lag_of` tells the endpoint by how many views each receiver's table may be older than this host's.
        """
        self.endpoint.set_header(now, self.table.view, self.root_safe_label, self.rollbacks, self.table.lag_of)

    def next_epoch(self) -> int:
        self._last_epoch += 1
        return self._last_epoch

    def next_serial(self) -> int:
        self._last_serial += 1
        return self._last_serial

    def drop_task(self, name: str) -> None:
        """Stop a task instance and cancel its ops and messages. Its checkpoints stay on the disk."""
        task = self.tasks.pop(name)
        for serial in task.running_ops:
            if serial not in task.cancelled_ops:
                self.emit(WithdrawCompute(serial))
        self.refs.forget_task(name)
        self.outbox.cancel_task(name)
        self.replication.drop(name)
        self.undelivered.forget_sender(name)
        self.queue = deque((receiver, epoch, event) for receiver, epoch, event in self.queue if receiver != name)

    def address_of(self, node: str) -> Address | None:
        """Return the address of a node's host according to the current table. The endpoint calls this."""
        return self.table.address_of(node)

    def task_of(self, compute: Compute) -> RunningTask | None:
        """Return the instance that has requested the op, unless it has been dropped or has rolled back."""
        task = self.tasks.get(compute.task)
        return task if task is not None and task.epoch == compute.epoch else None

    # -- effects ---------------------------------------------------------------------------

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def mark_report_changed(self, urgent: bool) -> None:
        """Record that the worker's report has changed. Several changes are merged into one effect."""
        self._report_urgency = urgent or bool(self._report_urgency)

    def report_problem(self, subject: str, text: str) -> None:
        self.problems[subject] = text
        self.mark_report_changed(urgent=True)

    def take_effects(self) -> list[Effect]:
        if self._report_urgency is not None:
            self._effects.append(ReportChanged(self._report_urgency))
            self._report_urgency = None
        effects, self._effects = self._effects, []
        return effects

    def count(self, name: str, by: float = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + by

    def refuse(self, message: ReceivedMessage, reason: str, explanation: str = "") -> None:
        """Refuse a message, and count it under `reason`, which is one of a few fixed codes.

        If a human-readable `explanation` is given, the sender is told that instead of the code.
        """
        self.count(f"rejected_{reason}_total")
        self.endpoint.refuse(message, explanation or reason, keep_blobs=reason in RETRYABLE_REFUSALS)

    def awaits_replica(self, name: str) -> bool:
        """Whether the task's messages must wait until another node, the holder, has a replica of its checkpoint.

        The wait ends even if the holder does not take the replica, because the coordinator then replaces the holder.
        """
        if not (self.program.replicate_first and (holder := self.table.replica_holder(name))):
            return False
        return self.replication.has_unconfirmed(name) or holder in self.replication.refusing_holders(name)
