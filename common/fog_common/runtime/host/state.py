"""State that the parts of a host share: its tasks and tables, waiting events, effects for the shell."""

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
from fog_common.runtime.effects import Effect, ReportChanged, WithdrawCompute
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
"""Number of stimuli that are remembered."""
_DISABLED_LOG: Final[deque[Any]] = deque(maxlen=0)


class EventLog:
    """The last stimuli of a host, for debugging. Pure, bounded, cheap."""

    def __init__(self) -> None:
        self._log: deque[tuple[float, str, str, Any]] = deque(maxlen=MAX_LOGGED_EVENTS)
        self._detailed = True

    def disable(self) -> None:
        """Remember nothing."""
        self._log = _DISABLED_LOG

    def omit_details(self) -> None:
        """Remember only the kind of each stimulus: events of a task that serves hold inputs."""
        self._detailed = False

    def record(self, now: float, kind: str, task: str, detail: Any = "") -> None:
        """Remember a stimulus. task: '' if it concerns all tasks. detail: turned into text only by story()."""
        self._log.append((now, kind, task, detail if self._detailed else ""))

    def format_lines(self, task: str = "") -> Iterator[str]:
        """Lines `time kind task detail`, oldest first, of the stimuli that concern the task; '': of all."""
        for now, kind, name, detail in self._log:
            if not task or name in ("", task):
                yield f"{now:.3f} {kind} {name} {detail}".rstrip()


NOTICE_INTERVAL_CHECKPOINTS: Final = 8
"""Safe Saves of the root after which such a node is told."""


class QuietNodeTracker:
    """Nodes below this one that no letter tells of the root's Saves, because its tasks have nothing to say to them."""

    def __init__(self) -> None:
        self._missed: dict[str, int] = {}
        """node -> safe Saves since its last letter"""

    def take_due_nodes(self, table: PlacementTable, messaged_nodes: set[str]) -> list[Address]:
        """Another Save of the root is safe: nodes to be told now. written: nodes that had letters since the last call; it is emptied."""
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
"""Room of one node beside its first letter, however many nodes wait."""
MAX_PARKED_PER_NODE: Final = 256
"""Largest number of letters of one node."""
MESSAGE_OVERHEAD_BYTES: Final = 500
"""Memory of a letter beside its body and blobs."""


class ParkedMessages:
    """Letters that wait for a newer table, or for a task to open: each node has its own room, so that nobody's letters crowd out another's.

    A node's first letter always has room, whatever its size. Its further ones share MAX_PARKED_BYTES with those of the other nodes.
    """

    def __init__(self) -> None:
        self._messages: list[ReceivedMessage] = []
        self._usage_by_node: dict[str, tuple[int, int]] = {}
        """node -> (number, bytes) of its letters"""

    def add(self, message: ReceivedMessage) -> bool:
        """Keep the letter; False if its node has no room for it."""
        count, size = self._usage_by_node.get(message.node, (0, 0))
        size += MESSAGE_OVERHEAD_BYTES + len(message.content.body) + sum(meta.size for meta in message.content.blobs)
        if count and (
            count >= MAX_PARKED_PER_NODE
            or size > max(MIN_PARKED_BYTES_PER_NODE, MAX_PARKED_BYTES // len(self._usage_by_node))
        ):
            return False
        self._usage_by_node[message.node] = count + 1, size
        self._messages.append(message)
        return True

    def take(self) -> list[ReceivedMessage]:
        """All letters, oldest first; none is left."""
        messages, self._messages, self._usage_by_node = self._messages, [], {}
        return messages

    def __iter__(self) -> Iterator[ReceivedMessage]:
        return iter(self._messages)

    def __len__(self) -> int:
        return len(self._messages)


RETRYABLE_REFUSALS: Final = frozenset({"not_placed", "no_such_task"})
"""Refusals after which a task's message is sent again: the two hosts have different tables."""


class HostState:
    """The shared state of a host, made by `Host`."""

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
        self.refs = refs
        self.endpoint = endpoint
        self.checkpoint_index = checkpoint_index
        self.build_machine = build_machine
        self.program = program
        self.consent_gate = consent_gate
        self.codec = MethodCodec(program)
        self.outbox = HostOutbox(endpoint, self.codec)
        self.sessions = IngressSessions(endpoint, self.outbox)
        self.replication = Replication(self.outbox, refs.blobs, checkpoint_index)
        self.fetches = CheckpointFetcher(self.outbox)
        self.undelivered = UndeliveredMessages()
        self.table = PlacementTable(me, incarnation)
        self.tasks: dict[str, RunningTask] = {}
        self.op_faults: dict[str, OpFailureTracker] = {}
        """Task -> its failed ops; they outlive a Rewind."""
        self.root_safe_label = -1
        """Newest safe label of the root: its copy is on another disk, or no copy is kept."""
        self.rollbacks = 0
        """Times that this instance of the root has gone back: what letters say of its Saves counts only with the newest number."""
        self.acked_round = 0
        """Rounds of this instance of the root that the coordinator has acknowledged."""
        self.acked_round_at_rollback: int | None = None
        """The same number when the root went back to an older round: until it changes, it says nothing of the rounds that are closed since."""
        self.clock_anchor = (0.0, 0.0)
        """(host time, job time at that host time)."""
        self.persisting: list[CheckpointRecord] = []
        """Records on their way to the disk, oldest first. A task may save one label several times."""
        self.undone_writes: list[CheckpointRecord] = []
        """Saves on their way to the disk that a Rewind has undone."""
        self.recent_blobs = RecentBlobs()
        self.expected_replica_blobs: dict[str, set[str]] = {}
        """Task whose Saves are copied here -> blobs of its newest letter with any. They stay in memory: its next copy probably names them."""
        self.replica_messages: dict[tuple[str, int], ReceivedMessage] = {}
        """(task, label) -> letter with a copy that is on its way to the disk."""
        self.queue: deque[tuple[str, int, Event]] = deque()
        """(task, its epoch, event) in order."""
        self.early_events: dict[str, list[Event]] = {}
        """Events for tasks of this node that are not open yet."""
        self.parked = ParkedMessages()
        """Letters of a newer view, or to tasks that are not open yet."""
        self.quiet_nodes = QuietNodeTracker()
        self.problems: dict[str, str] = {}
        """Task or node -> what is wrong with it, as a sentence for a person."""
        self.faults_by_node: dict[str, int] = {}
        """Node -> its messages that raised errors in tasks here."""
        self.counters: dict[str, float] = {}
        self.reported_metrics: dict[str, float] = {}
        self.event_log = EventLog()
        self._effects: list[Effect] = []
        self._report_urgency: bool | None = None
        self._last_epoch = 0
        self._last_serial = 0

    # -- events ----------------------------------------------------------------------------

    def post(self, name: str, event: Event) -> None:
        """Queue an event for a task of this node. A message from another task of this host waits until the task is open."""
        task = self.tasks.get(name)
        if task is not None:
            self.queue.append((name, task.epoch, event))
        elif isinstance(event, Delivered) and self.table.is_local(name):
            self.early_events.setdefault(name, []).append(event)

    def post_early_events(self, name: str) -> None:
        """Queue the messages that other tasks of this host sent before the task was open."""
        for event in self.early_events.pop(name, []):
            self.post(name, event)

    # -- tasks -----------------------------------------------------------------------------

    def acknowledge_rounds(self, acked_round: int) -> None:
        """The coordinator has the root's rounds up to `acked_round`.

        The number counts only for the root's instance in the table (0 if the root is elsewhere): after a fall-back, an older number
        would drop rounds that are closed again.
        """
        self.acked_round = acked_round if self.table.is_local(self.table.root) else 0
        if self.acked_round == self.acked_round_at_rollback:
            return
        self.acked_round_at_rollback = None
        if (root := self.tasks.get(self.table.root)) is not None:
            root.closed_rounds.acknowledge(self.acked_round)

    def load_closed_rounds(self, task: str, record: CheckpointRecord | None) -> ClosedRounds:
        """Closed rounds of a task that begins from this Save; None: from the beginning."""
        closed_rounds = ClosedRounds(self.refs.blobs, b"" if record is None else record.rounds)
        if task == self.table.root and self.acked_round != self.acked_round_at_rollback:
            closed_rounds.acknowledge(self.acked_round)
        return closed_rounds

    def rounds_to_report(self, root: RunningTask) -> tuple[tuple[RoundRecord, ...], bool]:
        """Rounds of the root for the next report, whether there are more. After it went back, those are first by which the coordinator's number
        changes."""
        if self.acked_round_at_rollback is not None:
            earlier_rounds, _ = root.closed_rounds.next_report(
                min(self.root_safe_label, self.acked_round_at_rollback - 1)
            )
            if earlier_rounds:
                return earlier_rounds, True
        return root.closed_rounds.next_report(self.root_safe_label)

    @property
    def lockstep_safe_label(self) -> int | None:
        """See Record."""
        return self.root_safe_label if self.program.lockstep else None

    def undo_writes(self, task: RunningTask, above: int) -> None:
        """The Saves of a task above this label that are on their way to the disk do not count any more."""
        for record in [record for record in task.pending_writes if record.label > above]:
            task.pending_writes.remove(record)
            self.undone_writes.append(record)
            self.end_write(record)

    def end_write(self, record: CheckpointRecord) -> None:
        """The record is no longer on its way to the disk."""
        self.persisting = [other for other in self.persisting if other is not record]

    def take_undone(self, record: CheckpointRecord) -> bool:
        """Whether a Save whose way to the disk ends now was undone on it."""
        count_before = len(self.undone_writes)
        self.undone_writes = [other for other in self.undone_writes if other is not record]
        return len(self.undone_writes) < count_before

    def update_endpoint_header(self, now: float) -> None:
        """Letters carry the view and the root's safe Save from now on."""
        self.endpoint.set_header(now, self.table.view, self.root_safe_label, self.rollbacks, self.table.lag_of)

    def next_epoch(self) -> int:
        self._last_epoch += 1
        return self._last_epoch

    def next_serial(self) -> int:
        self._last_serial += 1
        return self._last_serial

    def drop_task(self, name: str) -> None:
        """Stop a task that left this host; its Saves stay on the disk."""
        task = self.tasks.pop(name)
        for serial in task.running_ops:
            if serial not in task.cancelled_ops:
                self.emit(WithdrawCompute(serial))
        self.refs.forget_task(name)
        self.outbox.cancel_task(name)
        self.replication.drop(name)
        self.undelivered.forget_sender(name)
        self.queue = deque(item for item in self.queue if item[0] != name)

    def address_of(self, node: str) -> Address | None:
        """Where the host of a node that the present table names hears; see Endpoint."""
        return self.table.address_of(node)

    # -- effects ---------------------------------------------------------------------------

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def mark_report_changed(self, urgent: bool) -> None:
        """The worker's report changed; several changes make one effect."""
        self._report_urgency = urgent or bool(self._report_urgency)

    def take_effects(self) -> list[Effect]:
        if self._report_urgency is not None:
            self._effects.append(ReportChanged(self._report_urgency))
            self._report_urgency = None
        effects, self._effects = self._effects, []
        return effects

    def count(self, name: str, by: float = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + by

    def refuse(self, message: ReceivedMessage, reason: str, explanation: str = "") -> None:
        """reason: one of a few words, by which refusals are counted; said: what the sender is told instead, for a person."""
        self.count(f"rejected_{reason}_total")
        self.endpoint.refuse(message, explanation or reason, keep_blobs=reason in RETRYABLE_REFUSALS)

    def awaits_replica(self, name: str) -> bool:
        """Whether the task's messages wait for the replica of its checkpoint. The coordinator replaces a holder that does not take it."""
        if not self.program.replicate_first or not (holder := self.table.replica_holder(name)):
            return False
        return self.replication.has_unconfirmed(name) or holder in self.replication.refusing_holders(name)

    # -- for debugging ---------------------------------------------------------------------

    def validate(self) -> list[str]:
        """Invariants of the shared state that do not hold, one line each."""
        violations = []
        for name, task in self.tasks.items():
            pending_count = task.writes_begun - task.writes_done
            if name != task.peer.task:
                violations.append(f"{name}: its peer is {task.peer.task}")
            if not self.table.is_local(name) and not self.table.is_silent(task.peer):
                violations.append(f"{name}: runs here, the table has it elsewhere")
            if len(task.pending_writes) != pending_count:
                violations.append(
                    f"{name}: {len(task.pending_writes)} labels on their way to the disk, {pending_count} Saves not done"
                )
            if (
                task.held_commands
                and min(write_number for write_number, _ in task.held_commands) <= task.writes_done
                and not self.awaits_replica(name)
            ):
                violations.append(f"{name}: a message is held back by a Save that is done")
            if [write_number for write_number, _ in task.held_commands] != sorted(
                write_number for write_number, _ in task.held_commands
            ):
                violations.append(f"{name}: held messages are out of order")
            if not task.cancelled_ops <= task.running_ops.keys():
                violations.append(f"{name}: a cancelled op is not among its ops")
            if name in self.early_events:
                violations.append(f"{name}: is open, and events for it wait as if it were not")
            held = [command for _, command in task.held_commands]
            if any(
                send.keep is None or (send.keep <= self.root_safe_label and send not in held) for send in task.spool
            ):
                violations.append(f"{name}: its spool holds what the root has saved (up to {self.root_safe_label})")
            if task.pending_result is not None and not task.finished:
                violations.append(f"{name}: has a result and is not finished")
        newest = max((task.epoch for task in self.tasks.values()), default=0)
        if newest > self._last_epoch or len({task.epoch for task in self.tasks.values()}) != len(self.tasks):
            violations.append("epochs of tasks are not unique")
        return violations
