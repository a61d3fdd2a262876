"""Runs a job's machines with real tensor ops in one thread, letters in order, everything that crosses the wire encoded and decoded."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

from fog_common.runtime.checkpoints.record import Codebook, Program, Record
from fog_common.runtime.delivery.consent_gate import MayMove
from fog_common.runtime.machine import (
    Blob,
    Cast,
    Close,
    Command,
    Delivered,
    Event,
    Failed,
    Finish,
    Handle,
    Joined,
    Machine,
    Measure,
    Peer,
    Ran,
    Ref,
    Rewind,
    Rewound,
    RoundRecord,
    Run,
    RunOn,
    Save,
    Send,
    Started,
    WakeAt,
    Woke,
)
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.wire.data.consent import Sharer
from fog_learning.core.backend import Backend
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import resolve_method


class Inline:
    """One run, without faults. measured: what the root measured, in order. sites: a letter for the site of each slot's peer; "": one site."""

    def __init__(
        self, job: JobFile, backend: Backend, slots: int, on_save: Callable[[Inline, str, int], None] = lambda *_: None, sites: str = ""
    ) -> None:
        self.method, plan = resolve_method(job)
        self.backend, self.on_save = backend, on_save
        self.codebook = Codebook(Program({role.name: role.machine for role in self.method.roles}, self.method.messages))
        self.peers: dict[str, Peer] = {}
        for role in self.method.roles:
            count = slots if role.bound == "slot" else role.count if isinstance(role.count, int) else role.count(job, plan)
            names = [role.name] if role.bound != "slot" and count == 1 else [f"{role.name}-{index}" for index in range(count)]
            for slot, name in enumerate(names):
                site = sites[slot] if sites and role.bound == "slot" else "s"
                self.peers[name] = Peer(name, role.name, slot if role.bound == "slot" else -1, f"n-{name}", site, "edge", incarnation=1, since=1)
        self.root = next(name for name, peer in self.peers.items() if peer.role == self.method.root)
        self.machines: dict[str, Machine] = {name: self.method.build(job, plan, peer) for name, peer in self.peers.items()}
        self.values: dict[tuple[str, str], Any] = {}
        self.blobs: dict[str, bytes] = {}
        self.queue: deque[tuple[str, Event]] = deque((name, Started(tuple(self.peers.values()))) for name in self.machines)
        self.may_move = MayMove(True, {peer.slot: Sharer(peer.node, peer.site) for peer in self.peers.values() if peer.slot >= 0})
        self.now = 0.0
        """Seconds of job time; they pass only while all tasks wait."""
        self.order: Random | None = None
        """Draws the order in which messages arrive; None: as they were sent."""
        self.alarms: dict[str, float] = {}
        self.gone: set[str] = set()
        """Tasks that hear and say nothing."""
        self.records: dict[str, Record] = {}
        """The newest of each task."""
        self.shelf: dict[str, dict[int, Record]] = {}
        self.measured: dict[str, list[float]] = {}
        self.sent_bytes: dict[str, int] = {}
        """Payload by type of message; a cast counts once."""
        self.closed: dict[int, RoundRecord] = {}
        self.finished: Finish | None = None
        self.failures: tuple[type[Exception], ...] = ()
        """Errors of an op that its machine hears as Failed; any other ends the run."""
        self._invented = 0

    def run(self) -> Finish:
        while self.finished is None:
            self.turn()
        assert self.finished.why == "", self.finished.why
        return self.finished

    def turn(self) -> None:
        """One event of one task."""
        if not self.queue:
            assert self.alarms, f"stuck: {self.machines[self.root].waiting(0.0)}"
            name = min(self.alarms, key=lambda each: self.alarms[each])
            self.now = max(self.now, self.alarms.pop(name))
            self.queue.append((name, Woke()))
        name, event = self._next()
        self._perform(name, self.machines[name].step(event, self.now))

    def _next(self) -> tuple[str, Event]:
        """The oldest event; with `order` any message, or the oldest other event of any task."""
        at = 0 if self.order is None else self.order.randrange(len(self.queue))
        name, event = self.queue[at]
        if not isinstance(event, Delivered):
            at = next(i for i, (to, other) in enumerate(self.queue) if to == name and not isinstance(other, Delivered))
        else:  # an instance hears first how it began
            at = next((i for i, (to, other) in enumerate(self.queue) if to == name and isinstance(other, Started | Rewound)), at)
        chosen = self.queue[at]
        del self.queue[at]
        return chosen

    def weights(self) -> Any:
        assert self.finished is not None
        return self._value(self.root, self.finished.refs["weights"])

    def restart(self, name: str) -> None:
        """The task dies and comes back from its last Save as a new instance; what it had sent is lost."""
        peer = self.peers[name]
        self.peers[name] = Peer(peer.task, peer.role, peer.slot, peer.node, peer.site, peer.tier, peer.incarnation + 1, peer.since + 1)
        record = self.records[name]
        self.queue = deque((to, event) for to, event in self.queue if to != name and not (isinstance(event, Delivered) and event.sender == name))
        self.machines[name] = self.codebook.machine(record)
        if record.wake_at is not None:
            self.alarms[name] = record.wake_at
        self._perform(name, self.codebook.rest(record))
        self.queue.append((name, Rewound(record.label, tuple(self.peers.values()))))

    def leave(self, name: str) -> None:
        """The node of the task is gone, with all that it had sent."""
        self.queue = deque((to, event) for to, event in self.queue if to != name and not (isinstance(event, Delivered) and event.sender == name))
        self.alarms.pop(name, None)
        self.gone.add(name)

    def come_back(self, name: str) -> None:
        """As `restart`, and the others learn of the new instance."""
        self.gone.discard(name)
        self.restart(name)
        self.queue.extend((other, Joined(self.peers[name])) for other in self.machines if other != name)

    def _rewind(self, name: str, label: int, why: str) -> None:
        self.queue = deque((to, event) for to, event in self.queue if to != name)
        self.alarms.pop(name, None)
        self.shelf[name] = {each: record for each, record in self.shelf[name].items() if each <= label}
        self.records[name] = record = self.shelf[name][max(self.shelf[name])]
        self.machines[name] = self.codebook.machine(record)
        if record.wake_at is not None:
            self.alarms[name] = record.wake_at
        self._perform(name, self.codebook.rest(record))
        self.queue.append((name, Rewound(record.label, tuple(self.peers.values()), why)))

    def _value(self, name: str, ref: Ref) -> Any:
        return self.values.get((name, ref.name)) if isinstance(ref, Handle) else self.backend.decode(self.blobs[ref.digest])

    def _blob(self, name: str, ref: Ref) -> Blob:
        if isinstance(ref, Blob):
            return ref
        content = bytes(self.backend.encode(self.values[name, ref.name]))
        self._invented += 1
        blob = Blob(f"~{self._invented}", len(content))
        self.blobs[blob.digest] = content
        return blob

    def _blob_if_known(self, name: str, ref: Ref) -> Ref:
        return ref if isinstance(ref, Handle) and (name, ref.name) not in self.values else self._blob(name, ref)

    def _perform(self, name: str, commands: list[Command]) -> None:
        for index, command in enumerate(commands):
            match command:
                case Send(to, message):
                    self._post(name, [to], message)
                case Cast(role, message):
                    self._post(name, [peer.task for peer in self.peers.values() if peer.role == role], message)
                case Run():
                    self._compute(name, command)
                case Save(label):
                    machine = map_refs(self.machines[name], lambda ref: self._blob(name, ref))
                    rest = [map_refs(later, lambda ref: self._blob_if_known(name, ref)) for later in commands[index + 1 :]]
                    self.records[name] = self.codebook.encode_record(
                        name, self.peers[name].role, label, 0.0, machine, rest, [], self.alarms.get(name)
                    )
                    self.shelf.setdefault(name, {})[label] = self.records[name]
                    self.on_save(self, name, label)
                case Rewind(label, why):
                    self._rewind(name, label, why)
                    return
                case WakeAt(when):
                    self.alarms[name] = when
                case Close(record):
                    if name == self.root:
                        self.closed[record.round] = record
                case Measure(what, value):
                    if name == self.root:
                        self.measured.setdefault(what, []).append(value)
                case Finish() if name == self.root:
                    self.finished = command

    def _compute(self, name: str, run: Run) -> None:
        inputs = {key: value for key, ref in run.refs.items() if (value := self._value(name, ref)) is not None}
        if self.method.op(run.op).rows:
            inputs["may_move"] = self.may_move
        if isinstance(run, RunOn):
            inputs["argument"] = run.argument
        try:
            outputs, numbers = self.backend.run(run.op, name, inputs, run.numbers)
        except self.failures as error:
            self.queue.append((name, Failed(run.tag, str(error))))
            return
        result = outputs.pop("result", None)
        refs: dict[str, Ref] = {}
        for key, value in outputs.items():
            self._invented += 1
            handle = run.into.get(key) or Handle(f"h{self._invented}")
            self.values[name, handle.name] = value
            refs[key] = handle
        self.queue.append((name, Ran(run.tag, refs, numbers, 0.01, result)))

    def _post(self, name: str, targets: list[str], message: Any) -> None:
        fixed = map_refs(message, lambda ref: self._blob(name, ref))
        kind = type(message).__name__
        self.sent_bytes[kind] = self.sent_bytes.get(kind, 0) + sum(ref.size for ref in refs_in(fixed) if isinstance(ref, Blob))
        for to in targets:
            if to in self.machines and to != name and to not in self.gone:
                self.queue.append((to, Delivered(name, self.codebook.decode_message(self.codebook.encode_message(fixed)))))
