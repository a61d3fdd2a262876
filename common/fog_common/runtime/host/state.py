"""State that the parts of a host share: its tasks and tables, waiting events, effects for the shell."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import Codebook, Program, Record
from fog_common.runtime.delivery.consent_gate import RowGate
from fog_common.runtime.delivery.ingress_sessions import IngressSessions
from fog_common.runtime.delivery.recent_blobs import RecentBlobs
from fog_common.runtime.delivery.unacknowledged import Outbox
from fog_common.runtime.delivery.undelivered import Undelivered
from fog_common.runtime.effects import Changed, Effect, Withdraw
from fog_common.runtime.host.task import OpenTask
from fog_common.runtime.machine import Delivered, Event, Machine, Peer, RoundRecord
from fog_common.runtime.placement_table import Table
from fog_common.runtime.refs import Refs
from fog_common.runtime.replicas.fetches import Fetches
from fog_common.runtime.replicas.replication import Replication
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, Letter
from fog_common.wire.control.op_failures import Faults

KEPT: Final = 200
"""Number of stimuli that are remembered."""
_NONE: Final[deque[Any]] = deque(maxlen=0)


class Stimuli:
    """The last stimuli of a host, for debugging. Pure, bounded, cheap."""

    def __init__(self) -> None:
        self._log: deque[tuple[float, str, str, Any]] = deque(maxlen=KEPT)
        self._detailed = True

    def switch_off(self) -> None:
        """Remember nothing."""
        self._log = _NONE

    def without_details(self) -> None:
        """Remember only the kind of each stimulus: events of a task that serves hold inputs."""
        self._detailed = False

    def note(self, now: float, kind: str, task: str, detail: Any = "") -> None:
        """Remember a stimulus. task: '' if it concerns all tasks. detail: turned into text only by story()."""
        self._log.append((now, kind, task, detail if self._detailed else ""))

    def story(self, task: str = "") -> Iterator[str]:
        """Lines `time kind task detail`, oldest first, of the stimuli that concern the task; '': of all."""
        for now, kind, name, detail in self._log:
            if not task or name in ("", task):
                yield f"{now:.3f} {kind} {name} {detail}".rstrip()


EVERY: Final = 8
"""Safe Saves of the root after which such a node is told."""


class Silence:
    """Nodes below this one that no letter tells of the root's Saves, because its tasks have nothing to say to them."""

    def __init__(self) -> None:
        self._missed: dict[str, int] = {}
        """node -> safe Saves since its last letter"""

    def over(self, table: Table, written: set[str]) -> list[Address]:
        """Another Save of the root is safe: nodes to be told now. written: nodes that had letters since the last call; it is emptied."""
        missed = {peer.node: self._missed.get(peer.node, 0) + 1 for peer in table.below if peer.node not in written}
        written.clear()
        due = [table.address(peer) for peer in table.below if missed.get(peer.node, 0) >= EVERY]
        self._missed = {node: 0 if number >= EVERY else number for node, number in missed.items()}
        return due


ROOM_BYTES: Final = 256 << 20
LEAST_BYTES: Final = 1 << 20
"""Room of one node beside its first letter, however many nodes wait."""
LETTERS: Final = 256
"""Largest number of letters of one node."""
HEAD_BYTES: Final = 500
"""Memory of a letter beside its body and blobs."""


class Parked:
    """Letters that wait for a newer table, or for a task to open: each node has its own room, so that nobody's letters crowd out another's.

    A node's first letter always has room, whatever its size. Its further ones share ROOM_BYTES with those of the other nodes.
    """

    def __init__(self) -> None:
        self._letters: list[Letter] = []
        self._held: dict[str, tuple[int, int]] = {}
        """node -> (number, bytes) of its letters"""

    def add(self, letter: Letter) -> bool:
        """Keep the letter; False if its node has no room for it."""
        number, size = self._held.get(letter.node, (0, 0))
        size += HEAD_BYTES + len(letter.content.body) + sum(meta.size for meta in letter.content.blobs)
        if number and (number >= LETTERS or size > max(LEAST_BYTES, ROOM_BYTES // len(self._held))):
            return False
        self._held[letter.node] = number + 1, size
        self._letters.append(letter)
        return True

    def take(self) -> list[Letter]:
        """All letters, oldest first; none is left."""
        letters, self._letters, self._held = self._letters, [], {}
        return letters

    def __iter__(self) -> Iterator[Letter]:
        return iter(self._letters)

    def __len__(self) -> int:
        return len(self._letters)


AGAIN: Final = frozenset({"not_placed", "no_such_task"})
"""Refusals after which a task's message is sent again: the two hosts have different tables."""


class HostState:
    """The shared state of a host, made by `Host`."""

    __slots__ = (
        "_computes",
        "_effects",
        "_epochs",
        "_urgent",
        "age",
        "blamed",
        "build",
        "codebook",
        "copies",
        "counters",
        "early",
        "endpoint",
        "faults",
        "fetches",
        "foreseen",
        "gate",
        "history_seen",
        "incarnation",
        "job",
        "mail",
        "me",
        "measured",
        "parked",
        "persisting",
        "program",
        "queue",
        "recent",
        "refs",
        "replica_letters",
        "rewinds",
        "root_saved",
        "sessions",
        "shelf",
        "silence",
        "stimuli",
        "table",
        "tasks",
        "troubles",
        "undelivered",
        "undone",
        "undone_seen",
    )

    def __init__(
        self,
        me: Address,
        job: str,
        incarnation: int,
        program: Program,
        build: Callable[[Peer], Machine],
        refs: Refs,
        endpoint: Endpoint,
        shelf: CheckpointIndex,
        gate: RowGate,
    ) -> None:
        self.me = me
        self.job = job
        self.incarnation = incarnation
        self.refs = refs
        self.endpoint = endpoint
        self.shelf = shelf
        self.build = build
        self.program = program
        self.gate = gate
        self.codebook = Codebook(program)
        self.mail = Outbox(endpoint, self.codebook)
        self.sessions = IngressSessions(endpoint, self.mail)
        self.copies = Replication(self.mail, refs.blobs, shelf)
        self.fetches = Fetches(self.mail)
        self.undelivered = Undelivered()
        self.table = Table(me, incarnation)
        self.tasks: dict[str, OpenTask] = {}
        self.faults: dict[str, Faults] = {}
        """Task -> its failed ops; they outlive a Rewind."""
        self.root_saved = -1
        """Newest safe label of the root: its copy is on another disk, or no copy is kept."""
        self.rewinds = 0
        """Times that this instance of the root has gone back: what letters say of its Saves counts only with the newest number."""
        self.history_seen = 0
        """Rounds of this instance of the root that the coordinator has acknowledged."""
        self.undone_seen: int | None = None
        """The same number when the root went back to an older round: until it changes, it says nothing of the rounds that are closed since."""
        self.age = (0.0, 0.0)
        """(host time, job time at that host time)."""
        self.persisting: list[Record] = []
        """Records on their way to the disk, oldest first. A task may save one label several times."""
        self.undone: list[Record] = []
        """Saves on their way to the disk that a Rewind has undone."""
        self.recent = RecentBlobs()
        self.foreseen: dict[str, set[str]] = {}
        """Task whose Saves are copied here -> blobs of its newest letter with any. They stay in memory: its next copy probably names them."""
        self.replica_letters: dict[tuple[str, int], Letter] = {}
        """(task, label) -> letter with a copy that is on its way to the disk."""
        self.queue: deque[tuple[str, int, Event]] = deque()
        """(task, its epoch, event) in order."""
        self.early: dict[str, list[Event]] = {}
        """Events for tasks of this node that are not open yet."""
        self.parked = Parked()
        """Letters of a newer view, or to tasks that are not open yet."""
        self.silence = Silence()
        self.troubles: dict[str, str] = {}
        """Task or node -> what is wrong with it, as a sentence for a person."""
        self.blamed: dict[str, int] = {}
        """Node -> its messages that raised errors in tasks here."""
        self.counters: dict[str, float] = {}
        self.measured: dict[str, float] = {}
        self.stimuli = Stimuli()
        self._effects: list[Effect] = []
        self._urgent: bool | None = None
        self._epochs = 0
        self._computes = 0

    # -- events ----------------------------------------------------------------------------

    def post(self, name: str, event: Event) -> None:
        """Queue an event for a task of this node. A message from another task of this host waits until the task is open."""
        task = self.tasks.get(name)
        if task is not None:
            self.queue.append((name, task.epoch, event))
        elif isinstance(event, Delivered) and self.table.mine(name):
            self.early.setdefault(name, []).append(event)

    def welcome(self, name: str) -> None:
        """Queue the messages that other tasks of this host sent before the task was open."""
        for event in self.early.pop(name, []):
            self.post(name, event)

    # -- tasks -----------------------------------------------------------------------------

    def acknowledge(self, seen: int) -> None:
        """The coordinator has the root's rounds up to `seen`.

        The number counts only for the root's instance in the table (0 if the root is elsewhere): after a fall-back, an older number
        would drop rounds that are closed again.
        """
        self.history_seen = seen if self.table.mine(self.table.root) else 0
        if self.history_seen == self.undone_seen:
            return
        self.undone_seen = None
        if (root := self.tasks.get(self.table.root)) is not None:
            root.closed.acknowledge(self.history_seen)

    def closed(self, task: str, record: Record | None) -> ClosedRounds:
        """Closed rounds of a task that begins from this Save; None: from the beginning."""
        closed = ClosedRounds(self.refs.blobs, b"" if record is None else record.rounds)
        if task == self.table.root and self.history_seen != self.undone_seen:
            closed.acknowledge(self.history_seen)
        return closed

    def history(self, root: OpenTask) -> tuple[tuple[RoundRecord, ...], bool]:
        """Rounds of the root for the next report, whether there are more. After it went back, those are first by which the coordinator's number
        changes."""
        if self.undone_seen is not None:
            before, _ = root.closed.report(min(self.root_saved, self.undone_seen - 1))
            if before:
                return before, True
        return root.closed.report(self.root_saved)

    @property
    def covered(self) -> int | None:
        """See Record."""
        return self.root_saved if self.program.lockstep else None

    def undo(self, task: OpenTask, above: int) -> None:
        """The Saves of a task above this label that are on their way to the disk do not count any more."""
        for record in [record for record in task.saving if record.label > above]:
            task.saving.remove(record)
            self.undone.append(record)
            self.release(record)

    def release(self, record: Record) -> None:
        """The record is no longer on its way to the disk."""
        self.persisting = [other for other in self.persisting if other is not record]

    def was_undone(self, record: Record) -> bool:
        """Whether a Save whose way to the disk ends now was undone on it."""
        before = len(self.undone)
        self.undone = [other for other in self.undone if other is not record]
        return len(self.undone) < before

    def stamp(self, now: float) -> None:
        """Letters carry the view and the root's safe Save from now on."""
        self.endpoint.stamp(now, self.table.view, self.root_saved, self.rewinds, self.table.lag_of)

    def next_epoch(self) -> int:
        self._epochs += 1
        return self._epochs

    def next_compute(self) -> int:
        self._computes += 1
        return self._computes

    def drop(self, name: str) -> None:
        """Stop a task that left this host; its Saves stay on the disk."""
        task = self.tasks.pop(name)
        for serial in task.computing:
            if serial not in task.cancelled:
                self.emit(Withdraw(serial))
        self.refs.forget_task(name)
        self.mail.cancel_task(name)
        self.copies.drop(name)
        self.undelivered.forget_sender(name)
        self.queue = deque(item for item in self.queue if item[0] != name)

    def address_of(self, node: str) -> Address | None:
        """Where the host of a node that the present table names hears; see Endpoint."""
        return self.table.address_of(node)

    # -- effects ---------------------------------------------------------------------------

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def change(self, urgent: bool) -> None:
        """The worker's report changed; several changes make one effect."""
        self._urgent = urgent or bool(self._urgent)

    def take(self) -> list[Effect]:
        if self._urgent is not None:
            self._effects.append(Changed(self._urgent))
            self._urgent = None
        effects, self._effects = self._effects, []
        return effects

    def count(self, name: str, by: float = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + by

    def refuse(self, letter: Letter, reason: str, said: str = "") -> None:
        """reason: one of a few words, by which refusals are counted; said: what the sender is told instead, for a person."""
        self.count(f"rejected_{reason}_total")
        self.endpoint.refuse(letter, said or reason, comes_again=reason in AGAIN)

    def awaits_replica(self, name: str) -> bool:
        """Whether the task's messages wait for the replica of its checkpoint. The coordinator replaces a holder that does not take it."""
        if not self.program.replicate_first or not (holder := self.table.buddy(name)):
            return False
        return self.copies.unconfirmed(name) or holder in self.copies.refusers(name)

    # -- for debugging ---------------------------------------------------------------------

    def validate(self) -> list[str]:
        """Invariants of the shared state that do not hold, one line each."""
        wrong = []
        for name, task in self.tasks.items():
            saving = task.saves_begun - task.saves_done
            if name != task.peer.task:
                wrong.append(f"{name}: its peer is {task.peer.task}")
            if not self.table.mine(name) and not self.table.is_silent(task.peer):
                wrong.append(f"{name}: runs here, the table has it elsewhere")
            if len(task.saving) != saving:
                wrong.append(f"{name}: {len(task.saving)} labels on their way to the disk, {saving} Saves not done")
            if task.held and min(number for number, _ in task.held) <= task.saves_done and not self.awaits_replica(name):
                wrong.append(f"{name}: a message is held back by a Save that is done")
            if [number for number, _ in task.held] != sorted(number for number, _ in task.held):
                wrong.append(f"{name}: held messages are out of order")
            if not task.cancelled <= task.computing.keys():
                wrong.append(f"{name}: a cancelled op is not among its ops")
            if name in self.early:
                wrong.append(f"{name}: is open, and events for it wait as if it were not")
            held = [command for _, command in task.held]
            if any(send.keep is None or (send.keep <= self.root_saved and send not in held) for send in task.kept):
                wrong.append(f"{name}: its spool holds what the root has saved (up to {self.root_saved})")
            if task.result is not None and not task.finished:
                wrong.append(f"{name}: has a result and is not finished")
        newest = max((task.epoch for task in self.tasks.values()), default=0)
        if newest > self._epochs or len({task.epoch for task in self.tasks.values()}) != len(self.tasks):
            wrong.append("epochs of tasks are not unique")
        return wrong
