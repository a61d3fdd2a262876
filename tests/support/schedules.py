"""Runs all state machines of a job under a random but legal schedule, for tests of a method's fault tolerance.

Each task (a server or a trainer, say) is a state machine that gets events and returns commands. This module plays the
coordinator, the network, and each task's host, which is the runtime that carries out the commands. Messages are
reordered, delayed and duplicated. Timers fire late or early. Tasks are killed at any moment, and leave for good or come
back from their newest durable checkpoint. The whole run is a function of the seed.

A machine asks for ops (tensor computations) by name, and here they are plain functions on JSON values. It holds only
refs to their values: a handle names a value in the task's memory, and a blob names content by its digest. Values
without a ref are freed after every step, so a machine that drops a ref too early fails here.

The root is the task that closes rounds and ends the job, and a slot is one task's numbered part of the data. A
checkpoint's label is its round or step number. A message that is sent with `keep=label` stays in the sender's spool, to
be sent again, until the root has written that checkpoint. The view is the version of the list of live tasks, and a
task's incarnation tells its restarts apart.
"""

from __future__ import annotations

import json
import random
from collections import deque
from collections.abc import Callable
from hashlib import blake2s
from typing import Any

import msgspec

from fog_common.errors import OpError
from fog_common.runtime.checkpoints.index import labels_to_keep
from fog_common.runtime.checkpoints.record import MethodCodec, Program
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Cancel,
    CloseRound,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Left,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RollBack,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.telemetry.metrics import refused_counter
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import resolve_method
from support.task_hosts import FaultRates, InFlightMessage, TaskHost

Op = Callable[[str, dict[str, Any], dict[str, Any]], tuple[dict[str, Any], dict[str, float]]]
"""Maps (task, inputs, params) to (outputs, metrics). It raises OpError to fail."""


class Stuck(AssertionError):
    """Nothing can happen any more, although the job has not finished."""


class RandomSchedule:
    """One run of a job."""

    def __init__(
        self,
        job: JobFile,
        data_tasks: int,
        ops: dict[str, Op],
        seed: int,
        faults: FaultRates = FaultRates(),
        on_step: Callable[[RandomSchedule, TaskHost, Event, list[Command]], None] = lambda *_: None,
        peers: tuple[Peer, ...] = (),
    ) -> None:
        """Start the tasks.

        Args:
            data_tasks: The number of tasks of each role that has data.
            on_step: Called with (schedule, host, event, commands) after every step of every machine.
            peers: The tasks of a job with a tree of clusters. If they are given, `data_tasks` is ignored.
        """
        self.job = job
        self.ops = ops
        self.faults = faults
        self.on_step = on_step
        self.rng = random.Random(seed)
        self.now = 0.0
        self.method, self.plan = resolve_method(job)
        self.codebook = MethodCodec(
            Program({role.name: role.machine for role in self.method.roles}, self.method.messages)
        )
        self.messages: list[InFlightMessage] = []
        self.contents: dict[str, Any] = {}
        """The value of each blob, by digest."""
        self.view = 1
        self.incarnations = 0
        self.root_saved = -1
        """The label of the root's newest durable checkpoint, or -1."""
        self.crashes = faults.crashes
        self.leaves = faults.leaves
        self.pending_returns: list[tuple[float, str]] = []
        """(time, task) for each absent task that will come back."""
        self.action_count = 0
        self.sent: dict[str, int] = {}
        self.measured: dict[str, float] = {}
        self.hosts: dict[str, TaskHost] = {}
        for peer in peers:
            self.hosts[peer.task] = TaskHost(peer)
        for role in self.method.roles if not peers else ():
            count = role.count if isinstance(role.count, int) else role.count(job, self.plan)
            names = [f"{role.name}-{slot}" for slot in range(data_tasks if role.bound == "slot" else count)]
            names = [role.name] if role.bound != "slot" and count == 1 else names
            for slot, name in enumerate(names):
                self.hosts[name] = TaskHost(
                    Peer(name, role.name, slot if role.bound == "slot" else -1, f"node-{name}", "site", "edge")
                )
        self.root = next(name for name, host in self.hosts.items() if host.peer.role == self.method.root)
        for name in sorted(self.hosts):
            if name in faults.absent:
                self.pending_returns.append((self.rng.expovariate(0.05), name))
            else:
                self._new_incarnation(self.hosts[name])
        for name in sorted(self.hosts):
            if self.hosts[name].peer.live:
                self._start_machine(self.hosts[name])

    # -- running ---------------------------------------------------------------------------

    def run(self, limit: int = 200_000) -> Finish:
        """Run until the root finishes. Raise Stuck if it never can, and AssertionError after `limit` actions."""
        while self.hosts[self.root].finished is None:
            assert self.action_count < limit, f"no end after {limit} actions: {self.describe()}"
            self.take_action()
        finish = self.hosts[self.root].finished
        assert finish is not None
        return finish

    def take_action(self) -> None:
        """Take one random action. If none is possible now, advance the time to the next one."""
        self.action_count += 1
        self.now += self.rng.expovariate(10.0)
        self._inject_faults()
        choices = self._enabled_actions()
        if choices:
            self.rng.choice(choices)()
            return
        times = [
            host.clock_origin + host.timer_at
            for host in self.hosts.values()
            if host.machine and host.timer_at is not None and not host.finished
        ]
        times += [at for at, _ in self.pending_returns]
        times += [in_flight.due_at for in_flight in self.messages if in_flight.due_at > self.now]
        if times:
            self.now = max(self.now, min(times) + 1e-6)
            for host in self.hosts.values():
                host.timer_lost = False  # nothing else can happen, so a lost timer fires after all
            return
        root = self.hosts[self.root]
        waiting = root.machine.waiting(self.now) if root.machine else None
        raise Stuck(self.describe() + f"\nroot waits for {waiting}")

    def describe(self) -> str:
        messages = [(sent.sender, sent.to, type(sent.message).__name__, sent.view) for sent in self.messages]
        lines = [f"t={self.now:.2f} view={self.view} letters={messages}"]
        lines += [
            f"{name}: view={host.view} wake={host.timer_at} ops={[run.tag for run in host.ops]} {host.machine}"
            for name, host in self.hosts.items()
        ]
        return "\n".join(lines)

    def _enabled_actions(self) -> list[Callable[[], None]]:
        choices: list[Callable[[], None]] = [
            lambda in_flight=in_flight: self._deliver(in_flight)
            for in_flight in self.messages
            if self._is_deliverable(in_flight)
        ]
        for host in self.hosts.values():
            if host.machine is None:
                continue
            if host.ops:
                choices.append(lambda host=host: self._compute(host))
            if host.pending_checkpoints:
                choices.append(lambda host=host: self._persist(host))
            if host.view_changes:
                choices.append(lambda host=host: self._apply_view_change(host))
            if host.timer_at is not None and not host.timer_lost and self.now >= host.clock_origin + host.timer_at:
                choices.append(lambda host=host: self._fire_timer(host))
        return choices

    def _fire_timer(self, host: TaskHost) -> None:
        if self.rng.random() < self.faults.lost_timer:
            host.timer_lost = True
            return
        host.timer_at = None
        self._step(host, TimerFired())

    # -- faults ----------------------------------------------------------------------------

    def _inject_faults(self) -> None:
        for at, name in list(self.pending_returns):
            if at <= self.now:
                self.pending_returns.remove((at, name))
                self._rejoin(name)
        live_tasks = [
            name for name in sorted(self.hosts) if self.hosts[name].peer.live and name not in self.faults.never_killed
        ]
        if self.crashes and live_tasks and self.rng.random() < 0.03:
            self.crashes -= 1
            name = self.rng.choice(live_tasks)
            if self.rng.random() < 0.5:
                self._kill(name, publish=True)
                self.pending_returns.append((self.now + self.rng.expovariate(0.3), name))
            else:  # it restarts before the others learn that it was gone
                old = self._kill(name, publish=False)
                self._rejoin(name, gone=(old,))
        data_tasks = [name for name in live_tasks if self.hosts[name].peer.slot >= 0]
        if self.leaves and len(data_tasks) > 1 and self.rng.random() < 0.02:
            self.leaves -= 1
            self._kill(self.rng.choice(data_tasks), publish=True)
        if self.rng.random() < self.faults.early_timer:
            host = self.hosts[self.rng.choice(sorted(self.hosts))]
            if host.machine is not None and not host.finished:
                self._step(host, TimerFired())

    def _kill(self, name: str, publish: bool) -> Peer:
        """Kill a task, and lose about half of the dead tasks' messages. With `publish`, tell the other tasks."""
        host = self.hosts[name]
        old = host.peer
        for in_flight in self.messages:
            if in_flight.sender == name and in_flight.view is None:
                in_flight.view = host.view
        self.messages = [in_flight for in_flight in self.messages if in_flight.view is None or self.rng.random() < 0.5]
        self._clear_memory(host)
        host.peer = msgspec.structs.replace(old, incarnation=0)
        if publish:
            self.view += 1
            self._publish_view(gone=(old,), joined=(), except_task=name)
        return old

    def _clear_memory(self, host: TaskHost) -> None:
        host.machine = None
        host.timer_at = None
        host.timer_lost = False
        host.pending_rollback = None
        for queue in (host.ops, host.view_changes, host.pending_checkpoints, host.held_commands, host.spooled_sends):
            queue.clear()
        host.checkpoint_counts = (0, 0)
        host.values.clear()

    def _roll_back(self, host: TaskHost, rollback: RollBack) -> None:
        """Take a task back to an older checkpoint, as the real host does. Newer ones are deleted at once."""
        name = host.peer.task
        host.records = [
            record for record in (*host.records, *host.pending_checkpoints) if record.label <= rollback.label
        ]
        self.messages = [
            in_flight for in_flight in self.messages if in_flight.sender != name or in_flight.view is not None
        ]
        self._clear_memory(host)
        if name == self.root:
            self.root_saved = host.records[-1].label if host.records else -1
        self._start_machine(host, rollback.why)

    def _rejoin(self, name: str, gone: tuple[Peer, ...] = ()) -> None:
        host = self.hosts[name]
        self.view += 1
        self._new_incarnation(host)
        self._publish_view(gone, (host.peer,), except_task=name)
        self._start_machine(host)

    def _new_incarnation(self, host: TaskHost) -> None:
        self.incarnations += 1
        host.peer = msgspec.structs.replace(host.peer, incarnation=self.incarnations, since=self.view)

    def _publish_view(self, gone: tuple[Peer, ...], joined: tuple[Peer, ...], except_task: str) -> None:
        for name, host in self.hosts.items():
            if name != except_task and host.machine is not None:
                host.view_changes.append((self.view, gone, joined))

    def _roster(self) -> tuple[Peer, ...]:
        return tuple(host.peer for host in self.hosts.values() if host.peer.live)

    def _start_machine(self, host: TaskHost, reason: str = "") -> None:
        """Start a task afresh, or restore it and repeat its spooled messages and the commands after its checkpoint."""
        host.view = self.view
        host.start_count += 1
        if not host.records:
            if host.start_count == 1:
                host.clock_origin = self.now
            host.machine = self.method.build(self.job, self.plan, host.peer)
            host.history = []
            self._step(host, Started(self._roster(), reason))
            return
        record = host.records[-1]
        host.history = list(host.histories[record.label])
        host.machine = self.codebook.decode_machine(record)
        host.clock_origin = self.now - record.job_now
        host.timer_at = record.wake_at
        host.blobs = {blob.digest for old in host.records for blob in old.blobs}
        for send in self.codebook.decode_spool(record):
            self._send(host, send)
        self._perform(host, self.codebook.decode_pending_commands(record))
        if host.pending_rollback is not None:
            self._roll_back(host, host.pending_rollback)
            return
        self._step(host, Restored(record.label, self._roster(), reason))

    def _apply_view_change(self, host: TaskHost) -> None:
        view, gone, joined = host.view_changes.popleft()
        host.view = view
        names = {peer.task for peer in gone}
        self.messages = [
            in_flight
            for in_flight in self.messages
            if in_flight.sender != host.peer.task or in_flight.view is not None or in_flight.to not in names
        ]
        for peer in gone:
            self._step(host, Left(peer, view=view))
        for peer in joined:
            self._step(host, Joined(peer, view))
        arrived = {peer.task for peer in joined}
        held_commands = [map_refs(command, lambda ref: self._blob(host, ref)) for _, command in host.held_commands]
        for send in list(host.spooled_sends):
            if send.to in arrived and send not in held_commands:
                self._send(host, send)

    # -- messages --------------------------------------------------------------------------

    def _is_deliverable(self, in_flight: InFlightMessage) -> bool:
        receiver, sender = self.hosts[in_flight.to], self.hosts[in_flight.sender]
        if receiver.machine is None or receiver.finished:
            return False
        if in_flight.due_at > self.now:
            digests = {ref.digest for ref in refs_in(in_flight.message) if isinstance(ref, Blob)}
            if not digests <= receiver.blobs:
                return False
        return receiver.view == (sender.view if in_flight.view is None else in_flight.view)

    def _deliver(self, in_flight: InFlightMessage) -> None:
        if self.rng.random() >= self.faults.duplicate:
            self.messages.remove(in_flight)
        host = self.hosts[in_flight.to]
        message = self.codebook.decode_message(self.codebook.encode_message(in_flight.message))
        host.blobs |= {ref.digest for ref in refs_in(message) if isinstance(ref, Blob)}
        self._step(host, Delivered(in_flight.sender, message))

    def _enqueue(self, host: TaskHost, to: str, message: Any, latest: bool, defer_s: float = 0.0) -> None:
        self.sent[type(message).__name__] = self.sent.get(type(message).__name__, 0) + 1
        name = host.peer.task
        if latest:
            kind = type(message)
            self.messages = [
                older
                for older in self.messages
                if not (older.sender == name and older.to == to and type(older.message) is kind and older.view is None)
            ]
        self.messages.append(
            InFlightMessage(name, host.peer.incarnation, to, message, latest, due_at=self.now + defer_s)
        )

    def _known_live_peers(self, host: TaskHost) -> list[Peer]:
        """Return the tasks that are live as far as this host knows, by undoing the changes it has yet to apply."""
        live = {peer.task: peer for peer in self._roster()}
        for _, gone, joined in reversed(host.view_changes):
            for peer in joined:
                live.pop(peer.task, None)
            for peer in gone:
                live[peer.task] = peer
        return [live[name] for name in sorted(live)]

    def _send(self, host: TaskHost, send: Send) -> None:
        frozen: Send = map_refs(send, lambda ref: self._blob(host, ref))
        if frozen.keep is not None:
            if frozen.keep <= self.root_saved:
                return
            if frozen not in host.spooled_sends:
                host.spooled_sends.append(frozen)
        if any(peer.task == frozen.to for peer in self._known_live_peers(host)):
            self._enqueue(host, frozen.to, frozen.message, frozen.latest, frozen.defer_s)

    def _blob(self, host: TaskHost, ref: Ref) -> Blob:
        """Return a ref as a blob, as a host does when it sends or checkpoints the value."""
        if isinstance(ref, Blob):
            assert ref.digest in host.blobs, f"{host.peer.task} names a blob that it let go"
            return ref
        if ref.name not in host.values:
            raise OpError(f"{host.peer.task}: handle {ref.name!r} has no value")
        content = json.dumps(host.values[ref.name], sort_keys=True)
        blob = Blob(blake2s(content.encode()).hexdigest(), len(content))
        self.contents[blob.digest] = host.values[ref.name]
        host.blobs.add(blob.digest)
        return blob

    # -- ops and checkpoints ---------------------------------------------------------------

    def _compute(self, host: TaskHost) -> None:
        run = host.ops[0]
        try:
            inputs = {}
            for name, ref in run.refs.items():
                if isinstance(ref, Blob):
                    assert ref.digest in host.blobs, f"{host.peer.task}: {run.op} needs a blob that was let go"
                    inputs[name] = self.contents[ref.digest]
                elif ref.name in host.values:
                    inputs[name] = host.values[ref.name]
            outputs, metrics = self.ops[run.op](host.peer.task, inputs, dict(run.numbers))
        except OpError as error:
            host.ops.popleft()
            self._step(host, OpFailed(run.tag, str(error)))
            return
        refs: dict[str, Ref] = {}
        for name, value in outputs.items():
            handle = run.into.get(name) or Handle(f"h{self.action_count}-{name}")
            host.values[handle.name] = json.loads(json.dumps(value))
            refs[name] = handle
        host.ops.popleft()
        self._step(host, OpCompleted(run.tag, refs, metrics))

    def _take_checkpoint(self, host: TaskHost, save: SaveCheckpoint, remaining_commands: list[Command]) -> None:
        label = save.label

        def if_known(ref: Ref) -> Ref:
            return ref if isinstance(ref, Handle) and ref.name not in host.values else self._blob(host, ref)

        assert host.machine is not None
        machine = map_refs(host.machine, lambda ref: self._blob(host, ref))
        commands = [
            msgspec.structs.replace(map_refs(later, if_known), into=later.into)
            if isinstance(later, RunOp)
            else map_refs(later, if_known)
            for later in remaining_commands
        ]
        now = self.now - host.clock_origin
        record = self.codebook.encode_record(
            host.peer.task, host.peer.role, label, now, machine, commands, list(host.spooled_sends), host.timer_at
        )
        host.pending_checkpoints.append(msgspec.structs.replace(record, anchors=save.anchors))
        host.histories[label] = list(host.history)
        taken, written = host.checkpoint_counts
        host.checkpoint_counts = (taken + 1, written)

    def _persist(self, host: TaskHost) -> None:
        """Make the oldest pending checkpoint durable, and release the commands that waited for it."""
        record = host.pending_checkpoints.popleft()
        records = {old.label: old for old in (*host.records, record)}
        host.records = [
            records[label]
            for label in labels_to_keep(
                records, record.label, self.root_saved if self.method.lockstep else None, record.anchors
            )
        ]
        taken, written = host.checkpoint_counts
        written += 1
        host.checkpoint_counts = (taken, written)
        if host.peer.task == self.root:
            self.root_saved = max(self.root_saved, record.label)
            for other in self.hosts.values():
                other.spooled_sends = [
                    send for send in other.spooled_sends if send.keep is not None and send.keep > self.root_saved
                ]
        held = host.held_commands
        host.held_commands = []
        for number, command in held:
            if number <= written:
                self._release_command(host, command)
            else:
                host.held_commands.append((number, command))
        self._collect_garbage(host)

    def _release_command(self, host: TaskHost, command: Command) -> None:
        match command:
            case Send():
                self._send(host, command)
            case Broadcast(role, message, latest):
                frozen = map_refs(message, lambda ref: self._blob(host, ref))
                for peer in self._known_live_peers(host):
                    if peer.role == role and peer.task != host.peer.task:
                        self._enqueue(host, peer.task, frozen, latest)
            case Finish():
                for ref in command.refs.values():
                    self._blob(host, ref)
                host.finished = map_refs(command, lambda ref: self._blob(host, ref))

    # -- steps -----------------------------------------------------------------------------

    def _step(self, host: TaskHost, event: Event) -> None:
        """Give an event to a machine. At times, check that an encoded and decoded copy reacts in the same way."""
        machine = host.machine
        if machine is None or host.finished:
            return
        job_time = self.now - host.clock_origin
        decoded_copy = None
        if self.rng.random() < 0.2:
            decoded_copy = msgspec.msgpack.decode(msgspec.msgpack.encode(machine), type=type(machine))
        commands = machine.step(event, job_time)
        if decoded_copy is not None:
            assert decoded_copy.step(event, job_time) == commands, (
                f"{host.peer.task}: a decoded machine answers {event} differently"
            )
            assert msgspec.msgpack.encode(decoded_copy) == msgspec.msgpack.encode(machine)
        machine.waiting(job_time)
        self._perform(host, commands)
        self.on_step(self, host, event, commands)
        if host.pending_rollback is not None:
            self._roll_back(host, host.pending_rollback)
        self._collect_garbage(host)

    def _perform(self, host: TaskHost, commands: list[Command]) -> None:
        for index, command in enumerate(commands):
            match command:
                case Send() | Broadcast() | Finish():
                    if isinstance(command, Send) and command.keep is not None:
                        spooled = map_refs(command, lambda ref: self._blob(host, ref))
                        if spooled not in host.spooled_sends and command.keep > self.root_saved:
                            host.spooled_sends.append(spooled)
                    taken, written = host.checkpoint_counts
                    if taken > written:
                        host.held_commands.append((taken, command))
                    else:
                        self._release_command(host, command)
                case RunOp():
                    host.ops.append(command)
                case Cancel(tag):
                    host.ops = deque(run for run in host.ops if run.tag != tag)
                case SetTimer(when):
                    host.timer_at = when
                    host.timer_lost = False
                case SaveCheckpoint():
                    self._take_checkpoint(host, command, commands[index + 1 :])
                case RollBack():
                    host.pending_rollback = command
                    return
                case CloseRound(record):
                    host.history = [*(old for old in host.history if old.round < record.round), record]
                case ReportMetric(name, value, reason):
                    name = refused_counter(reason, name) if reason else name
                    self.measured[name] = self.measured.get(name, 0.0) + value

    def _collect_garbage(self, host: TaskHost) -> None:
        parts: list[Any] = [
            host.machine,
            host.spooled_sends,
            [command for _, command in host.held_commands],
            [[run.refs, run.into] for run in host.ops],
        ]
        reachable = list(refs_in(parts))
        handles = {ref.name for ref in reachable if isinstance(ref, Handle)}
        host.values = {name: value for name, value in host.values.items() if name in handles or Handle(name).transient}
        digests = {ref.digest for ref in reachable if isinstance(ref, Blob)}
        digests |= {blob.digest for record in [*host.records, *host.pending_checkpoints] for blob in record.blobs}
        host.blobs &= digests
