"""The Save barrier of a host: commands are performed in order, and messages behind a Save leave only once the Save is durable.

The steps of one Save, in order:

1. `Save(label)`: state, spool and the commands behind the Save become one record, which goes to the disk (`Persist`);
2. Sends, Casts and Finish behind the Save are held; ops, alarms and measurements are not;
3. the record is on this disk (`persisted`): held commands leave, the record is copied to the task's buddy;
4. the copy is on the buddy's disk (`acked`; at once if no copy is kept): for the root, `root_saved` rises to the label;
5. every letter carries `root_saved`: spools drop messages that it covers, rounds up to it are history, the job's result may leave.

With `Program.replicate_first`, held commands leave in step 4 instead.

With `Program.every_s`, a Save of the root that comes too early is deferred: it stays in memory and holds nothing back. The newest one takes these
steps when its time has come, or when the root finishes, moves or is stopped. After a crash the root goes back further, as it does from a replica.
"""

from __future__ import annotations

import math
from typing import Any

import msgspec

from fog_common.compat.formats import FORMAT
from fog_common.errors import OpError
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.effects import Compute, Persist, Tidings, Withdraw
from fog_common.runtime.host.outbound import Outbound
from fog_common.runtime.host.serving import Serving
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import OpenTask
from fog_common.runtime.machine import Cancel, Cast, Close, Command, Finish, Handle, Measure, Ref, Rewind, Run, RunOn, Save, Send, WakeAt
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.runtime.refs import is_transient, refuse_transient
from fog_common.runtime.replicas.deltas import NO_BASE
from fog_common.runtime.serving_events import Offering, Respond
from fog_common.telemetry.metrics import refused
from fog_common.wire.text import printable


class Barrier:
    def __init__(self, hosted: HostState, outbound: Outbound, reception: Serving) -> None:
        self._reception = reception
        self._hosted = hosted
        self._outbound = outbound
        self._due_at = -math.inf
        """Time from which the next checkpoint of the root is written."""

    def perform(self, now: float, task: OpenTask, commands: list[Command]) -> None:
        """Perform the commands of one step in order."""
        hosted = self._hosted
        for index, command in enumerate(commands):
            match command:
                case Send() | Cast() | Finish():
                    if isinstance(command, Send) and command.keep is not None:
                        command = self._outbound.keep(task, command)  # noqa: PLW2901
                    if isinstance(command, Finish) and task.deferred is not None:
                        self.flush(now)
                    waits = task.saves_begun > task.saves_done or (not isinstance(command, Finish) and self._hosted.awaits_replica(task.peer.task))
                    if waits or isinstance(command, Finish):  # later an error would not be that of this step
                        refuse_transient(refs_in(command), task.peer.task)
                    if waits:
                        task.held.append((task.saves_begun, command))
                    else:
                        self._outbound.perform(now, task, command)
                case Run():
                    serial = hosted.next_compute()
                    compute = Compute(serial, task.peer.task, task.epoch, command.tag, command.op, command.refs, command.numbers, command.into)
                    if isinstance(command, RunOn):
                        compute = msgspec.structs.replace(compute, argument=command.argument, aside=command.aside)
                    task.computing[serial] = compute
                    hosted.emit(compute)
                case Respond() | Offering():
                    self._reception.perform(command)
                case Cancel(tag):
                    stale = [serial for serial, compute in task.computing.items() if compute.tag == tag and serial not in task.cancelled]
                    task.cancelled.update(stale)
                    for serial in stale:
                        hosted.emit(Withdraw(serial))
                case WakeAt(when):
                    task.wake_at = when
                case Save(label):
                    self._save(now, task, label, commands[index + 1 :])
                case Rewind():
                    if not (task.stopping or task.finished):
                        task.back = command
                    return
                case Close(record):
                    task.closed.close(record)
                case Measure(name, value, ""):
                    hosted.measured[name] = value
                case Measure(name, value, reason):
                    hosted.count(refused(reason, name), value)

    # -- a Save ----------------------------------------------------------------------------

    def _save(self, now: float, task: OpenTask, label: int, rest: list[Command]) -> None:
        refs, name = self._hosted.refs, task.peer.task

        def durable(ref: Ref) -> Ref:
            return ref if is_transient(ref) else refs.blob(name, ref)

        made: set[str] = set()  # handles that a Run behind the Save makes (anew): later commands refer to the new value

        def if_known(ref: Ref) -> Ref:
            if isinstance(ref, Handle) and ref.name in made:
                return ref
            try:
                return refs.blob(name, ref)
            except OpError:
                return ref

        lean = task.machine.stored()
        machine = map_refs(lean or task.machine, durable)
        commands: list[Command] = []
        for command in () if lean else rest:
            if isinstance(command, Rewind) and command.label >= label:
                break  # it leads to this Save
            if isinstance(command, RunOn):
                raise OpError(f"the RunOn of {command.op} follows checkpoint {label}, which cannot keep it; return it from a later step")
            if not isinstance(command, Run):
                refuse_transient(refs_in(command), name)
            fixed = map_refs(command, if_known)
            if isinstance(command, Run):
                fixed = msgspec.structs.replace(fixed, into=command.into)
                made |= {handle.name for handle in command.into.values()}
            commands.append(fixed)
        codebook, role, job_now, rounds = self._hosted.codebook, task.peer.role, task.job_now(now), task.closed.save()
        kept, spooled = ([], ()) if lean else task.kept.save()
        covered = self._hosted.covered
        record = codebook.encode_record(name, role, label, job_now, machine, commands, kept, task.wake_at, rounds, spooled, covered)
        if self._hosted.program.every_s and name == self._hosted.table.root:
            task.deferred = record
            refs.blobs.hold(record.blobs)  # one that is only on the disk may go with its older checkpoint
            if now >= self._due_at:
                self.flush(now)
        else:
            self._begin(task, record)

    @property
    def flush_at(self) -> float:
        """Time at which the deferred checkpoint is due; infinite without one."""
        root = self._hosted.tasks.get(self._hosted.table.root) if self._hosted.program.every_s else None
        return math.inf if root is None or root.deferred is None else self._due_at

    def flush(self, now: float) -> None:
        """Write the root's deferred checkpoint, if it has one."""
        root = self._hosted.tasks.get(self._hosted.table.root)
        if root is not None and (record := root.deferred) is not None:
            root.deferred, self._due_at = None, now + self._hosted.program.every_s
            self._begin(root, record)

    def _begin(self, task: OpenTask, record: Record, again: bool = False) -> None:
        task.saving.append(record)
        task.saved = record.label
        task.saves_begun += 1
        self.persist(record, again=again)

    def went_back(self, task: OpenTask, record: Record | None, before: OpenTask) -> None:
        """The task begins again with this Save of `before`, None: from its beginning, and waits until no newer one is on the disk.

        A Save that is on its way there is the last to be written; any other is written once more, so that the disk, and then the buddy, forget
        newer ones.
        """
        task.saving, task.saves_begun = before.saving, len(before.saving)
        if record is None:
            record = Record(task.peer.task, task.peer.role, -1, 0.0, b"", b"", b"", (), covered=self._hosted.covered, format=FORMAT)
        task.saved = record.label
        if not task.saving:
            self._begin(task, msgspec.structs.replace(record), again=True)

    def persist(self, record: Record, replica: bool = False, again: bool = False) -> None:
        self._hosted.persisting.append(record)
        self._hosted.emit(Persist(record, replica, again))

    def persisted(self, now: float, record: Record) -> None:
        """The record of a task of this host is on the disk."""
        task = self._hosted.tasks.get(record.task)
        if task is not None and record in task.saving:
            task.saving.remove(record)
            task.saves_done += 1
            if not self._hosted.program.replicate_first:
                self._release(now, task)
            self.replicate(now, record)
        self._hosted.change(urgent=False)

    def _release(self, now: float, task: OpenTask) -> None:
        held, task.held = task.held, []
        for number, command in held:
            if number <= task.saves_done:
                self._outbound.perform(now, task, command)
            else:
                task.held.append((number, command))

    def _release_replicated(self, now: float) -> None:
        for task in list(self._hosted.tasks.values()) if self._hosted.program.replicate_first else ():
            if task.held and not self._hosted.awaits_replica(task.peer.task):
                self._release(now, task)

    # -- the copy --------------------------------------------------------------------------

    def replicate(self, now: float, record: Record, anew: bool = False) -> None:
        """Copy a durable Save to the task's buddy. A Save of the root is announced once its copy has arrived, or at once if none can be kept."""
        hosted = self._hosted
        if not hosted.copies.offer(now, hosted.table, record, anew) and record.task == hosted.table.root:
            self._announce(now, record.label)
        self._release_replicated(now)

    def acked(self, now: float, key: Any, node: str) -> None:
        """A letter of this host has arrived at `node`; a copy is on the node's disk."""
        hosted = self._hosted
        self._settled(now, key, node, accepted=True)
        if (copy := hosted.copies.acked(key, node)) is not None:
            hosted.troubles.pop(copy[0], None)
            if copy[0] == hosted.table.root:
                self._announce(now, copy[1])
        self._send_copies(now)

    def _send_copies(self, now: float) -> None:
        hosted = self._hosted
        for record in hosted.copies.send_waiting(now, hosted.table):
            if record.task == hosted.table.root:
                self._announce(now, record.label)
        self._release_replicated(now)

    def refused(self, now: float, key: Any, node: str, reason: str) -> None:
        """The host of `node` will never take the letter with this key."""
        self._hosted.mail.acks.forget(key)
        self._settled(now, key, node, accepted=False)
        if reason == NO_BASE and self._hosted.copies.unread(key):
            self._send_copies(now)
        elif task := self._hosted.copies.refused(self._hosted.table, key, node):
            self._alone(now, task, node, printable(reason, 200))

    def overdue(self, now: float) -> None:
        """Wait no longer for copies that do not get on, and write a deferred checkpoint that is due."""
        if now >= self.flush_at:
            self.flush(now)
        for task, node in self._hosted.copies.overdue(now):
            self._alone(now, task, node, "it does not accept them")

    def _alone(self, now: float, task: str, node: str, why: str) -> None:
        """The task's Saves count without a copy: no job waits for a buddy that keeps none."""
        hosted = self._hosted
        hosted.troubles[task] = f"{node} holds no replicas of {task}'s checkpoints: {why}"
        hosted.change(urgent=True)
        if task == hosted.table.root and (newest := hosted.shelf.newest(task)) is not None:
            self._announce(now, newest.label)

    def _settled(self, now: float, key: Any, node: str, accepted: bool) -> None:
        """The node has taken a letter, or never will: the next message of the spool may leave."""
        match self._hosted.mail.acked(now, key, node):
            case (name, Send(to, keep=int()) as send) if name in self._hosted.tasks:
                if accepted:
                    self._outbound.delivered(name, send, node)
                self._outbound.advance(now, self._hosted.tasks[name], to)

    def _announce(self, now: float, label: int) -> None:
        """The root's Save(label) is safe: letters carry it from now on, and spools drop messages that it covers."""
        hosted = self._hosted
        if label > hosted.root_saved:
            self.heard(now, label)
            hosted.change(urgent=True)  # the rounds up to this label are history now
            if (root := hosted.tasks.get(hosted.table.root)) is not None:
                self._outbound.hand_in(now, root)

    def heard(self, now: float, label: int, rewinds: int | None = None) -> None:
        """The root's Saves are safe up to this label: own letters carry it, own spools drop messages that it covers.

        rewinds: how often the root has gone back, if that has changed; only then the label may be lower than before.
        """
        hosted = self._hosted
        hosted.root_saved = label
        hosted.rewinds = hosted.rewinds if rewinds is None else rewinds
        hosted.stamp(now)
        for task in hosted.tasks.values():
            task.kept.free(label)
        for address in hosted.silence.over(hosted.table, hosted.mail.written):
            hosted.mail.to_host(now, address, Tidings(hosted.table.root))
