"""The host of a job's tasks on one node: runs machines between a shell and the endpoint. Sans-IO.

A shell (the live worker, the simulator) calls the handlers with `now` (its own monotonic seconds), performs the effects of
`take()` in order, and reports their ends by further handlers. Effects:

- `PublishFrame(topic, payload, plane)` (from the endpoint): publish the frame on the bus;
- `Compute(...)`: run an op after all earlier ones, store outputs named in `into` with `refs.store` at once, then `on_ran` or `on_failed`;
- `Withdraw(serial)`: do not run that op if it has not begun, then `on_withdrawn`;
- `Persist(record)`: write the record and its blobs durably, keep the labels of `checkpoints.index.kept`, then `on_persisted`, or `on_unfit`;
- `Listen(casts)`: subscribe to the casts to these roles by these nodes, and no others;
- `Respond(ticket, message)`: the end of an `on_request`;
- `Raised(where, error)`: log the error of this program;
- `Changed(urgent)`: the worker's report changed (see `task_states`).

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
from fog_common.runtime.checkpoints.record import Program, Record
from fog_common.runtime.delivery.consent_gate import MayMove, RowGate
from fog_common.runtime.delivery.unacknowledged import Outbox
from fog_common.runtime.effects import Compute, Effect, Persist, Raised
from fog_common.runtime.host.barrier import Barrier
from fog_common.runtime.host.garbage_collection import page_out, sweep
from fog_common.runtime.host.inbound import Inbound
from fog_common.runtime.host.outbound import Outbound
from fog_common.runtime.host.placement_changes import Placer
from fog_common.runtime.host.serving import Serving
from fog_common.runtime.host.state import AGAIN, HostState
from fog_common.runtime.host.stepping import Stepping
from fog_common.runtime.machine import Blob, Failed, Machine, Nearby, Numbers, Peer, Ran, Ref, Woke
from fog_common.runtime.placement_table import Table
from fog_common.runtime.ref_traversal import refs_in
from fog_common.runtime.refs import Refs
from fog_common.runtime.replicas.deltas import NO_BASE
from fog_common.runtime.serving_events import Offering
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Acked, Address, Arrived, LetterRefused, Output, PublishFrame
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob, ReplicaState, TaskState
from fog_common.wire.control.op_failures import Faults
from fog_common.wire.facts import NodeLink
from fog_common.wire.text import printable


def task_states(hosted: HostState, now: float) -> tuple[TaskState, ...]:
    states = []
    for name, task in hosted.tasks.items():
        at = task.job_now(now)
        history, more = hosted.history(task) if name == hosted.table.root else ((), False)
        states.append(
            TaskState(
                task=name,
                since=task.peer.since,
                labels=hosted.shelf.labels(name),
                round=task.machine.progress(),
                waiting=None if task.finished else (task.collector or task.machine).waiting(at),
                now=at,
                history=history,
                finished=task.finished and not more,
                why=task.why,
                note="" if task.finished else task.machine.note(),
                busy=bool(task.computing or task.saving or task.held or task.result) or hosted.mail.under_way(name),
                fault=hosted.faults[name].worst if name in hosted.faults else None,
                refusers=hosted.copies.refusers(name),
                serving=None if task.finished else task.machine.serving(),
            )
        )
    running = {state.task for state in states}
    for name in sorted(hosted.shelf.own() - running):  # earlier tasks, whose Saves the coordinator may need
        states.append(TaskState(task=name, since=0, labels=hosted.shelf.labels(name)))
    return tuple(states)


def _store_outputs(hosted: HostState, compute: Compute, outputs: dict[str, Any], numbers: Numbers, seconds: float) -> Ran:
    """Store the outputs of an op that is done; returns its event."""
    task, result = hosted.tasks.get(compute.task), None
    refs: dict[str, Ref] = {}
    if task is not None and task.epoch == compute.epoch:
        for name, value in outputs.items():
            if name == "result" and compute.argument is not None:
                result = value
                continue
            refs[name] = handle = compute.into.get(name) or hosted.refs.invent()
            if name not in compute.into:
                hosted.refs.store(compute.task, handle, value)
    return Ran(compute.tag, refs, numbers, seconds, result)


def _end_op(hosted: HostState, compute: Compute, event: Ran | Failed) -> None:
    """Give the event to the task, unless that has cancelled the op or gone back, and note it for the task's present round."""
    hosted.refs.spend(compute.refs.values())
    task = hosted.tasks.get(compute.task)
    if task is None or task.epoch != compute.epoch or task.computing.pop(compute.serial, None) is None:
        return
    if compute.serial in task.cancelled:
        task.cancelled.discard(compute.serial)
        return
    faults = hosted.faults.setdefault(compute.task, Faults())
    if isinstance(event, Ran):
        faults.ran(compute.op, task.machine.progress())
    else:
        faults.failed(compute.op, task.machine.progress(), event.why)
        hosted.change(urgent=True)
    hosted.post(compute.task, event)


OUTDATED: Final = frozenset({"stale_view", "dead_incarnation", "repeated"})
"""Refusals that a newer table, or a newer letter, makes good."""
REFUSALS: Final = AGAIN | OUTDATED | {"wrong_role", "no_consent", "faulty", "malformed", "wrong_hash", "too_large", NO_BASE}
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
        refs: Refs,
        endpoint: Endpoint,
        shelf: CheckpointIndex,
        gate: RowGate = RowGate(),
    ) -> None:
        """build: makes the initial machine of a task. incarnation: of this worker process, from 1. gate: for rows; the default lets none pass."""
        self.me = me
        self.job = job
        self.refs = refs
        self.endpoint = endpoint
        self.shelf = shelf
        self._hosted = HostState(me, job, incarnation, program, build, refs, endpoint, shelf, gate)
        self.stimuli = self._hosted.stimuli
        endpoint.address_of = self._hosted.address_of
        self._outbound = Outbound(self._hosted)
        self._reception = Serving(self._hosted)
        self._barrier = Barrier(self._hosted, self._outbound, self._reception)
        self._placing = Placer(self._hosted, self._outbound, self._barrier)
        self._inbound = Inbound(self._hosted, self._barrier, self._placing)
        endpoint.purpose_of = self._inbound.purpose
        self._stepping = Stepping(self._hosted, self._barrier)
        self._was_connected = False

    # -- from the shell --------------------------------------------------------------------

    def on_placement(self, now: float, desired: DesiredJob) -> None:
        """Take over a table of the coordinator, and the rounds that it has. An older view is ignored; the same view changes no task."""
        hosted, view = self._hosted, desired.placement.view
        if view <= hosted.table.view:
            if view == hosted.table.view and desired.history_seen != hosted.history_seen:
                self.on_history_seen(desired.history_seen)
            if view == hosted.table.view and desired.grant is not None:  # another process of the coordinator has another key
                self.endpoint.renewed(now)
            if view == hosted.table.view and (self._reception.deploy(desired.deployment) or desired.grant is not None):
                self._pump(now)
            return
        hosted.stimuli.note(now, "placement", "", view)
        if self._reception.dismiss(desired.placement):
            self._pump(now)
        self._placing.place(now, desired)
        self._reception.settle()
        self._reception.deploy(desired.deployment)
        self._inbound.unpark(now)
        self.endpoint.renewed(now)
        hosted.change(urgent=True)
        self._pump(now)

    def on_request(self, now: float, ticket: int, message: Any, user: str = "") -> None:
        """A request of this node to its task that serves. ticket: new for each. user: as in Requested."""
        self._reception.request(ticket, message, user)
        self._pump(now)

    def on_stop(self, now: float) -> None:
        """The worker is about to end: a task that serves replies to the requests that it has, and a deferred checkpoint is written."""
        self._barrier.flush(now)
        if self._reception.dismiss():
            self._pump(now)

    def on_nearby(self, now: float, nodes: Mapping[str, float], link: NodeLink) -> None:
        """This node moves. nodes: those in its range, itself included -> seconds for which each is expected to stay so."""
        hosted = self._hosted
        seconds = {peer.task: nodes[peer.node] for peer in hosted.table.live() if peer.node in nodes}
        for name, task in hosted.tasks.items():
            hosted.post(name, Nearby({other: left for other, left in seconds.items() if other != name}, task.job_now(now), link))
        self._pump(now)

    def on_history_seen(self, seen: int) -> None:
        """The coordinator has the rounds up to `seen` durably; reports continue with the next ones."""
        self._hosted.acknowledge(seen)
        self._hosted.change(urgent=True)

    def on_frame(self, now: float, route: topics.Route, payload: bytes) -> str | None:
        """A frame of the bus for this host's inbox. Returns None, or why it was dropped."""
        if route.kind != self.me.kind:
            self._hosted.count("rejected_unknown_topic_total")  # some brokers deliver more than the filters match
            return None
        why = self._hosted.sessions.on_frame(now, self._hosted.table, route, payload)
        self._pump(now)
        return why

    def on_begun(self, compute: Compute) -> None:
        """The op has its inputs, so their bytes are freed as soon as it lets go of them, unless something else needs them. Optional."""
        task = self._hosted.tasks.get(compute.task)
        if task is not None and compute.serial in task.computing:
            task.computing[compute.serial] = replace(compute, refs={name: ref for name, ref in compute.refs.items() if not isinstance(ref, Blob)})
            sweep(self._hosted)

    def on_ran(self, now: float, compute: Compute, outputs: dict[str, Any], numbers: Numbers, seconds: float = 0.0) -> None:
        """The op is done. outputs: its values by name. seconds: its duration."""
        _end_op(self._hosted, compute, _store_outputs(self._hosted, compute, outputs, numbers, seconds))
        self._pump(now)

    def on_failed(self, now: float, compute: Compute, why: str) -> None:
        """The op ended with an error."""
        _end_op(self._hosted, compute, Failed(compute.tag, printable(why)))
        self._pump(now)

    def on_withdrawn(self, compute: Compute) -> None:
        """The op had not begun, and will not run."""
        task = self._hosted.tasks.get(compute.task)
        if task is not None and task.epoch == compute.epoch:
            task.computing.pop(compute.serial, None)
            task.cancelled.discard(compute.serial)

    def on_persisted(self, now: float, record: Record, replica: bool) -> None:
        """The record and its blobs are on disk."""
        hosted = self._hosted
        hosted.stimuli.note(now, "replica persisted" if replica else "persisted", record.task, record.label)
        if not replica and hosted.was_undone(record):
            return
        hosted.release(record)
        page_out(hosted, record)
        if replica:
            self._inbound.replica_persisted(now, record)
        else:
            self.shelf.add(record, replica=False)
            self._barrier.persisted(now, record)
        self._pump(now)
        if not replica:
            sweep(hosted)  # a Save ends a round, whose models are not needed any more

    def needs(self, persist: Persist) -> bool:
        """Whether a Save that waited for the disk is still to be written.

        It is not if a Rewind has undone it; a copy of a task that runs here meanwhile would undo its own Saves.
        """
        if not persist.replica:
            return not self._hosted.was_undone(persist.record)
        if not self._inbound.outdated(persist.record):
            return True
        self._hosted.release(persist.record)
        return False

    def on_unfit(self, now: float, record: Record, replica: bool, why: str) -> None:
        """The record cannot be written, however often it is tried: something is wrong with it, and not with the disk."""
        hosted = self._hosted
        hosted.stimuli.note(now, "unfit", record.task, why)
        hosted.count("rejected_unfit_save_total")
        if not replica and hosted.was_undone(record):
            return
        hosted.release(record)
        if replica:
            self._inbound.replica_unfit(now, record)
        elif (task := hosted.tasks.get(record.task)) is not None:
            self._stepping.fail(now, task, f"its checkpoint {record.label} cannot be written: {why}")
        self._pump(now)

    def on_connected(self, now: float) -> None:
        self._hosted.stimuli.note(now, "connected", "")
        self.endpoint.connected(now, self._hosted.table.likely_senders() if self._was_connected else ())
        self._was_connected = True
        for timeouts in (self._hosted.copies.timeouts, self._hosted.fetches.timeouts):
            timeouts.connected(now)
        self._pump(now)

    def on_disconnected(self, now: float) -> None:
        self._hosted.stimuli.note(now, "disconnected", "")
        self.endpoint.disconnected(now)
        for timeouts in (self._hosted.copies.timeouts, self._hosted.fetches.timeouts):
            timeouts.disconnected()

    def on_timer(self, now: float) -> None:
        """Call when `next_timer()` is reached (or at any other time)."""
        self._hosted.sessions.expire(now)
        self.endpoint.on_timer(now)
        self._barrier.overdue(now)
        if self._placing.overdue(now):
            self._inbound.unpark(now)
        for task in self._hosted.tasks.values():
            if task.wake_at is not None and task.job_now(now) >= task.wake_at:
                task.wake_at = None
                self._hosted.post(task.peer.task, Woke())
        self._pump(now)

    def next_timer(self) -> float | None:
        """Host time at which `on_timer` is due; None without a timer."""
        first = self.endpoint.next_timer()
        owed = min(self._hosted.copies.timeouts.next_timer(), self._hosted.fetches.timeouts.next_timer(), self._barrier.flush_at)
        if owed < (math.inf if first is None else first):
            first = owed
        for task in self._hosted.tasks.values():
            if (at := task.wakes_at) is not None and (first is None or at < first):
                first = at
        return first

    def take(self) -> list[Effect]:
        """The effects since the last call, in order."""
        return self._hosted.take()

    # -- reports ---------------------------------------------------------------------------

    def task_states(self, now: float) -> tuple[TaskState, ...]:
        """States of all tasks of this host, and of earlier tasks whose Saves are still on this disk."""
        return task_states(self._hosted, now)

    def rounds(self) -> dict[str, int]:
        """Task -> the round that its machine is in."""
        return {name: task.machine.progress() for name, task in self._hosted.tasks.items()}

    @property
    def round(self) -> int | None:
        """The newest round that a task here is in; None without a task."""
        newest = None
        for task in self._hosted.tasks.values():
            number = task.machine.progress()
            if newest is None or number > newest:
                newest = number
        return newest

    def replica_states(self) -> tuple[ReplicaState, ...]:
        return tuple(ReplicaState(task, labels) for task, labels in self.shelf.replicas())

    @property
    def kept_bytes(self) -> int:
        """Bytes in the spools, which hold updates that the root has not saved yet."""
        sends = [send for task in self._hosted.tasks.values() for send in task.kept.recent]
        return sum(ref.size for send in sends for ref in refs_in(send.message) if isinstance(ref, Blob))

    @property
    def backlog(self) -> int:
        """Number of waiting letters and events."""
        hosted = self._hosted
        return len(hosted.queue) + len(hosted.parked) + sum(map(len, hosted.early.values()))

    @property
    def problems(self) -> tuple[str, ...]:
        """What is wrong between this node and others, each as a sentence for a person."""
        return (*self._hosted.mail.unsent.values(), *self._hosted.troubles.values(), *self.endpoint.problems)

    @property
    def table(self) -> Table:
        return self._hosted.table

    @property
    def view(self) -> int:
        return self._hosted.table.view

    @property
    def root_saved(self) -> int:
        """Newest label of the root that is known to be safe; -1 without one."""
        return self._hosted.root_saved

    def may_move(self) -> MayMove:
        """Between which slots rows may move by the present table."""
        return self._hosted.gate.may_move(self._hosted.table)

    @property
    def mail(self) -> Outbox:
        return self._hosted.mail

    @property
    def counters(self) -> dict[str, float]:
        return self._reception.counters

    @property
    def offering(self) -> Offering:
        return self._reception.offering

    def take_answered(self, most: int) -> Any:
        """See Machine.take_answered."""
        return self._reception.take_answered(most)

    @property
    def measured(self) -> dict[str, float]:
        """Last value of every `Measure`, by name."""
        return self._hosted.measured

    # -- for debugging ---------------------------------------------------------------------

    def story(self, task: str = "") -> Iterator[str]:
        """Lines about the last stimuli of one task, or of all."""
        return self._hosted.stimuli.story(task)

    def validate(self) -> list[str]:
        """Violated invariants, one line each; must be [] between two handlers."""
        return self._hosted.validate()

    # -- the loop --------------------------------------------------------------------------

    def _pump(self, now: float) -> None:
        """Handle letters and events until none is left."""
        hosted, sent_and_saving = self._hosted, False
        while True:
            if arrivals := self.endpoint.arrivals():
                self._take_letters(now, arrivals)
            if self._take_letters(now, self.endpoint.take()):
                self._outbound.retry_refused(now)
                continue
            if not hosted.queue:
                break
            name, epoch, event = hosted.queue.popleft()
            task = hosted.tasks.get(name)
            if task is None or task.epoch != epoch or task.finished:
                continue
            hosted.stimuli.note(now, type(event).__name__, name, event)
            saves = task.saves_begun
            self._stepping.step(now, task, event)
            sent_and_saving |= task.saves_begun > saves and not task.held  # values that have left are not kept until the disk is done
            if task.back is not None:
                self._placing.go_back(now, task)
        self._reception.settle()
        if self.endpoint.take_freed() or sent_and_saving or self.refs.grown:
            sweep(hosted)

    def _take_letters(self, now: float, outputs: list[Output]) -> bool:
        """Take the outputs of the endpoint; returns whether a refused letter is to be tried again."""
        hosted, retry = self._hosted, False
        for output in outputs:
            match output:
                case PublishFrame():
                    hosted.emit(output)
                case Arrived(letter):
                    try:
                        self._inbound.arrived(now, letter)
                    except Exception as error:  # what another node wrote costs that letter, and not this process
                        hosted.emit(Raised(f"a message from {letter.node}", error))
                        hosted.refuse(letter, "faulty")
                case Acked(key, node):
                    self._barrier.acked(now, key, node)
                case LetterRefused(key, node, reason):
                    hosted.count(f"refused_{reason if reason in REFUSALS else 'other'}_total")
                    hosted.stimuli.note(now, "refused", "", (node, reason))
                    if reason in AGAIN and hosted.mail.refused(key, node):
                        retry = True
                    elif reason not in OUTDATED:
                        self._barrier.refused(now, key, node, reason)
        return retry
