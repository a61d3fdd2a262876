"""Runs a whole job in one thread with real tensor computations, for tests of what a training method computes.

Each task (a server or a trainer, say) is a state machine that gets events and returns commands. It asks for tensor
computations, called ops, by name, and holds only refs to tensors. A ref is either a handle, which names a value in the
task's memory, or a blob, which names encoded bytes. A slot is one task's numbered part of the training data. The root
is the task that closes rounds and ends the job.

Messages arrive in order by default. Messages and checkpoints are encoded and decoded, as they are in a live fleet.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

from fog_common.runtime.checkpoints.record import CheckpointRecord, MethodCodec, Program
from fog_common.runtime.delivery.consent_gate import RowPermissions
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    CloseRound,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Machine,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RollBack,
    RoundRecord,
    RunOp,
    RunOpWithArgument,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.wire.data.consent import SharingNode
from fog_learning.core.backend import Backend
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import resolve_method


class InlineRun:
    """One run of a job, which has no faults unless the test calls `restart` or `leave`.

    Args:
        slots: The number of tasks with data.
        on_checkpoint: Called with (run, task, label) after each checkpoint. A label is a round or step number.
        sites: One letter for each slot, which names the site (local network) of its node. By default there is one site.
    """

    def __init__(
        self,
        job: JobFile,
        backend: Backend,
        slots: int,
        on_checkpoint: Callable[[InlineRun, str, int], None] = lambda *_: None,
        sites: str = "",
    ) -> None:
        self.method, plan = resolve_method(job)
        self._build = lambda peer: self.method.build(job, plan, peer)
        self.backend = backend
        self.on_checkpoint = on_checkpoint
        self.codebook = MethodCodec(
            Program({role.name: role.machine for role in self.method.roles}, self.method.messages)
        )
        self.peers: dict[str, Peer] = {}
        for role in self.method.roles:
            if role.bound == "slot":
                count = slots
            elif isinstance(role.count, int):
                count = role.count
            else:
                count = role.count(job, plan)
            if role.bound != "slot" and count == 1:
                names = [role.name]
            else:
                names = [f"{role.name}-{index}" for index in range(count)]
            for slot, name in enumerate(names):
                site = sites[slot] if sites and role.bound == "slot" else "s"
                self.peers[name] = Peer(
                    name,
                    role.name,
                    slot if role.bound == "slot" else -1,
                    f"n-{name}",
                    site,
                    "edge",
                    incarnation=1,
                    since=1,
                )
        self.root = next(name for name, peer in self.peers.items() if peer.role == self.method.root)
        self.machines: dict[str, Machine] = {
            name: self.method.build(job, plan, peer) for name, peer in self.peers.items()
        }
        self.values: dict[tuple[str, str], Any] = {}
        self.blobs: dict[str, bytes] = {}
        self.queue: deque[tuple[str, Event]] = deque(
            (name, Started(tuple(self.peers.values()))) for name in self.machines
        )
        self.may_move = RowPermissions(
            True, {peer.slot: SharingNode(peer.node, peer.site) for peer in self.peers.values() if peer.slot >= 0}
        )
        """The nodes' consent to share their training rows, which all of them give."""
        self.now = 0.0
        """The job's virtual time in seconds. It advances only while all tasks wait."""
        self.order_rng: Random | None = None
        """If set, it draws the order in which messages arrive. Otherwise they arrive as they were sent."""
        self.timers: dict[str, float] = {}
        self.gone_tasks: set[str] = set()
        """The tasks that have left, and so neither receive nor send."""
        self.records: dict[str, CheckpointRecord] = {}
        """The newest checkpoint of each task."""
        self.checkpoints: dict[str, dict[int, CheckpointRecord]] = {}
        """All checkpoints, by task and label."""
        self.measured: dict[str, list[float]] = {}
        """The values of each metric that the root has reported, in order."""
        self.sent_bytes: dict[str, int] = {}
        """The bytes of blobs sent, by type of message. A broadcast counts once."""
        self.closed_rounds: dict[int, RoundRecord] = {}
        self.finished: Finish | None = None
        self.failures: tuple[type[Exception], ...] = ()
        """The exceptions of an op that its task receives as `OpFailed`. Any other one ends the run."""
        self._name_counter = 0

    def run(self) -> Finish:
        """Run the job to its end, check that it succeeded, and return the root's final command."""
        while self.finished is None:
            self.step()
        assert self.finished.why == "", self.finished.why
        return self.finished

    def step(self) -> None:
        """Let one task handle one event. If no event is queued, fire the earliest timer."""
        if not self.queue:
            assert self.timers, f"stuck: {self.machines[self.root].waiting(0.0)}"
            name = min(self.timers, key=lambda task: self.timers[task])
            self.now = max(self.now, self.timers.pop(name))
            self.queue.append((name, TimerFired()))
        name, event = self._pop_event()
        self._perform(name, self.machines[name].step(event, self.now))

    def _pop_event(self) -> tuple[str, Event]:
        """Take the oldest event. With `order_rng`, take any message, or the oldest other event of any task."""
        index = 0 if self.order_rng is None else self.order_rng.randrange(len(self.queue))
        name, event = self.queue[index]
        if not isinstance(event, Delivered):
            index = next(
                i for i, (to, other) in enumerate(self.queue) if to == name and not isinstance(other, Delivered)
            )
        else:  # a task must get Started or Restored before any message
            index = next(
                (i for i, (to, other) in enumerate(self.queue) if to == name and isinstance(other, Started | Restored)),
                index,
            )
        chosen = self.queue[index]
        del self.queue[index]
        return chosen

    def weights(self) -> Any:
        assert self.finished is not None
        return self._value(self.root, self.finished.refs["weights"])

    def restart(self, name: str) -> None:
        """Kill a task, and restore it from its newest checkpoint.

        Its queued events and undelivered messages are lost.
        """
        peer = self.peers[name]
        self.peers[name] = Peer(
            peer.task, peer.role, peer.slot, peer.node, peer.site, peer.tier, peer.incarnation + 1, peer.since + 1
        )
        self.queue = deque(
            (to, event)
            for to, event in self.queue
            if to != name and not (isinstance(event, Delivered) and event.sender == name)
        )
        if (record := self.records.get(name)) is None:
            self._start_afresh(name)
            return
        self.machines[name] = self.codebook.decode_machine(record)
        if record.wake_at is not None:
            self.timers[name] = record.wake_at
        self._perform(name, self.codebook.decode_pending_commands(record))
        self.queue.append((name, Restored(record.label, tuple(self.peers.values()))))

    def leave(self, name: str) -> None:
        """Remove a task together with its queued events and undelivered messages."""
        self.queue = deque(
            (to, event)
            for to, event in self.queue
            if to != name and not (isinstance(event, Delivered) and event.sender == name)
        )
        self.timers.pop(name, None)
        self.gone_tasks.add(name)

    def rejoin(self, name: str) -> None:
        """Restart a task, and tell the others that it has joined."""
        self.gone_tasks.discard(name)
        self.restart(name)
        self.queue.extend((other, Joined(self.peers[name])) for other in self.machines if other != name)

    def _roll_back(self, name: str, label: int, reason: str) -> None:
        self.queue = deque((to, event) for to, event in self.queue if to != name)
        self.timers.pop(name, None)
        self.checkpoints[name] = {
            saved: record for saved, record in self.checkpoints.get(name, {}).items() if saved <= label
        }
        if not self.checkpoints[name]:
            self._start_afresh(name, reason)
            return
        self.records[name] = record = self.checkpoints[name][max(self.checkpoints[name])]
        self.machines[name] = self.codebook.decode_machine(record)
        if record.wake_at is not None:
            self.timers[name] = record.wake_at
        self._perform(name, self.codebook.decode_pending_commands(record))
        self.queue.append((name, Restored(record.label, tuple(self.peers.values()), reason)))

    def _start_afresh(self, name: str, reason: str = "") -> None:
        self.records.pop(name, None)
        self.machines[name] = self._build(self.peers[name])
        self.queue.append((name, Started(tuple(self.peers.values()), reason)))

    def _value(self, name: str, ref: Ref) -> Any:
        if isinstance(ref, Handle):
            return self.values.get((name, ref.name))
        return self.backend.decode(self.blobs[ref.digest])

    def _blob(self, name: str, ref: Ref) -> Blob:
        if isinstance(ref, Blob):
            return ref
        content = bytes(self.backend.encode(self.values[name, ref.name]))
        self._name_counter += 1
        blob = Blob(f"~{self._name_counter}", len(content))
        self.blobs[blob.digest] = content
        return blob

    def _blob_if_known(self, name: str, ref: Ref) -> Ref:
        return ref if isinstance(ref, Handle) and (name, ref.name) not in self.values else self._blob(name, ref)

    def _perform(self, name: str, commands: list[Command]) -> None:
        for index, command in enumerate(commands):
            match command:
                case Send(to, message):
                    self._send(name, [to], message)
                case Broadcast(role, message):
                    self._send(name, [peer.task for peer in self.peers.values() if peer.role == role], message)
                case RunOp():
                    self._compute(name, command)
                case SaveCheckpoint(label):
                    machine = map_refs(self.machines[name], lambda ref: self._blob(name, ref))
                    remaining_commands = [
                        map_refs(later, lambda ref: self._blob_if_known(name, ref)) for later in commands[index + 1 :]
                    ]
                    self.records[name] = self.codebook.encode_record(
                        name, self.peers[name].role, label, 0.0, machine, remaining_commands, [], self.timers.get(name)
                    )
                    self.checkpoints.setdefault(name, {})[label] = self.records[name]
                    self.on_checkpoint(self, name, label)
                case RollBack(label, reason):
                    self._roll_back(name, label, reason)
                    return
                case SetTimer(when):
                    self.timers[name] = when
                case CloseRound(record):
                    if name == self.root:
                        self.closed_rounds[record.round] = record
                case ReportMetric(metric, value):
                    if name == self.root:
                        self.measured.setdefault(metric, []).append(value)
                case Finish() if name == self.root:
                    self.finished = command

    def _compute(self, name: str, run: RunOp) -> None:
        inputs = {key: value for key, ref in run.refs.items() if (value := self._value(name, ref)) is not None}
        if self.method.op(run.op).rows:
            inputs["may_move"] = self.may_move
        if isinstance(run, RunOpWithArgument):
            inputs["argument"] = run.argument
        try:
            outputs, metrics = self.backend.run(run.op, name, inputs, run.numbers)
        except self.failures as error:
            self.queue.append((name, OpFailed(run.tag, str(error))))
            return
        result = outputs.pop("result", None)
        refs: dict[str, Ref] = {}
        for key, value in outputs.items():
            self._name_counter += 1
            handle = run.into.get(key) or Handle(f"h{self._name_counter}")
            self.values[name, handle.name] = value
            refs[key] = handle
        self.queue.append((name, OpCompleted(run.tag, refs, metrics, 0.01, result)))

    def _send(self, name: str, targets: list[str], message: Any) -> None:
        frozen_message = map_refs(message, lambda ref: self._blob(name, ref))
        kind = type(message).__name__
        blob_bytes = sum(ref.size for ref in refs_in(frozen_message) if isinstance(ref, Blob))
        self.sent_bytes[kind] = self.sent_bytes.get(kind, 0) + blob_bytes
        for to in targets:
            if to in self.machines and to != name and to not in self.gone_tasks:
                decoded = self.codebook.decode_message(self.codebook.encode_message(frozen_message))
                self.queue.append((to, Delivered(name, decoded)))
