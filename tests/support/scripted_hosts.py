"""Runs real hosts with scripted tasks, for unit tests of the host.

A host is the runtime that runs a job's tasks (state machines) on one node and carries out their commands. Its effects
are the I/O that it asks for. Here a task returns the commands that the test has scripted, and records its events.
Frames (network payloads) between hosts arrive at once. Disk writes and ops (named tensor computations) wait until the
test finishes them.

The view is the version number of the table that places tasks on nodes. An incarnation is a number that tells the
processes of a restarted worker apart. The job is named `j`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import MethodCodec, Program
from fog_common.runtime.delivery.consent_gate import RowConsentGate
from fog_common.runtime.effects import Compute, LogError, Persist, SubscribeBroadcasts
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import Command, Event, ForwardedRowMessage, Machine, Peer, Ref, RowMessage
from fog_common.runtime.refs import BlobTable, RefStore
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, MessageArrived, MessageContent, MessageRefused, PublishFrame
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_sim.disk import JobDisk
from fog_testkit.host_invariants import violated_invariants


class TextMessage(Struct, frozen=True, tag="puppets.Word"):
    text: str
    ref: Ref | None = None


class RowsMessage(RowMessage, frozen=True, tag="puppets.Rows"):
    """Counts as a message with training rows, which a host passes on only with the nodes' consent."""

    text: str


class ForwardedRows(ForwardedRowMessage, frozen=True, tag="puppets.Passed"):
    text: str


class ScriptedMachine(Machine):
    """Answers each event with the commands that its task's script lists under the event's name (see `event_name`)."""

    task: str = field(name="me")
    received: list[str] = field(default_factory=list, name="heard")
    scripts: ClassVar[dict[str, dict[str, list[Command]]]] = {}
    """The commands by task and event name. They are not part of a machine's checkpointed state."""

    def step(self, event: Event, now: float) -> list[Command]:
        name = event_name(event)
        self.received.append(name)
        return self.scripts[self.task].get(name, [])

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        return self.scripts[self.task].get("stop", [])


def event_name(event: Any) -> str:
    """Return a short name for an event, such as `Started`, or `word TEXT` for a delivered message."""
    kind = type(event).__name__
    match kind:
        case "Delivered":
            return f"word {event.message.text}"
        case "Joined" | "Left":
            return f"{kind} {event.peer.task}"
        case "Restored":
            return f"Restored {event.label} {event.why}".rstrip()
        case "OpCompleted" | "OpFailed":
            return f"{kind} {event.tag[0]}"
    return kind


class IntCodec:
    """Encodes the values of ops, which are integers here."""

    def encode(self, value: Any) -> bytes:
        return str(value).encode()

    def decode(self, content: Any) -> Any:
        return int(bytes(content))


def peer(task: str, node: str, incarnation: int = 1, since: int = 1) -> Peer:
    """Describe a task named ROLE or ROLE-SUFFIX, which has been on `node` since the view `since`."""
    return Peer(task, task.split("-", maxsplit=1)[0], -1, node, "s", "edge", incarnation, since)


class ExternalSender:
    """A client that runs no task, but exchanges messages with tasks.

    Its messages claim this `view`, and say of the job's root task that it has a safe checkpoint of the round
    `root_saved` and has gone back `rollbacks` times. `received` lists the messages to it, and `refused` the reasons why
    its own were refused.
    """

    def __init__(
        self, name: str, view: int = 0, root_saved: int = -1, incarnation: int = 1, rollbacks: int = 0
    ) -> None:
        self.name = name
        self.received: list[str] = []
        self.refused: list[str] = []
        address = Address(name, "out", "cloud", "bulk~j")
        blobs = BlobTable()
        self.endpoint = Endpoint(
            address, "main", "j", incarnation, blobs, address_of=lambda node: Address(node, "s", "edge", "bulk~j")
        )
        self.endpoint.set_header(0.0, view, root_saved, rollbacks)
        self._codebook = MethodCodec(Program({}, (TextMessage, RowsMessage)))

    def send(self, now: float, to: str, text: str, node: str, sender: str = "", ref: Ref | None = None) -> None:
        content = MessageContent(sender or self.name, to, self._codebook.encode_message(TextMessage(text, ref)))
        self.endpoint.send(now, Address(node, "s", "edge", "bulk~j"), content, text)

    def take(self, now: float) -> list[tuple[str, bytes]]:
        """Process what has arrived, and return (topic, payload) for each frame that it wants to send."""
        frames = []
        self.endpoint.on_timer(now)
        for output in self.endpoint.take():
            match output:
                case PublishFrame(topic, payload, _):
                    frames.append((topic, bytes(payload)))
                case MessageArrived(message):
                    self.endpoint.accept(message)
                    self.received.append(
                        f"{message.content.sender}: {self._codebook.decode_message(message.content.body).text}"
                    )
                case MessageRefused(_, _, reason):
                    self.refused.append(reason)
        return frames


class ScriptedHosts:
    """One host for each node, with the network and the disks. `effect_log` describes their effects in short texts."""

    def __init__(
        self,
        scripts: dict[str, dict[str, list[Command]]],
        *peers: Peer,
        nodes: tuple[str, ...] = ("n", "m"),
        machine_type: type[ScriptedMachine] = ScriptedMachine,
        lockstep: bool = False,
        gates: Mapping[str, RowConsentGate] = {},
    ) -> None:
        """Boot the hosts.

        Args:
            scripts: The commands by task and event name.
            peers: The tasks. The first is the root, whose checkpoints make a round final.
            lockstep: Whether all tasks advance, and roll back, together.
            gates: For each node, the check of whether training rows may be passed on.
        """
        self.now = 0.0
        self.view = 0
        self.scripts = scripts
        ScriptedMachine.scripts = scripts
        self.machine_type = machine_type
        self.peers = peers
        self.hosts: dict[str, Host] = {}
        self.lockstep = lockstep
        self.gates = gates
        self.disks = {node: JobDisk({}, []) for node in nodes}
        self.checkpoint_indexes: dict[str, CheckpointIndex] = {}
        self.persists: list[tuple[str, Persist]] = []
        self.computes: list[tuple[str, Compute]] = []
        self.effect_log: list[str] = []
        self.results: list[bytes] = []
        self.partitioned: set[str] = set()
        self.external_senders: dict[str, ExternalSender] = {}
        self.frames_in_flight: list[tuple[topics.Route, bytes]] | None = None
        """If the test sets this to a list, frames from hosts collect in it instead of arriving."""
        self.records_errors = False
        """Whether a host's internal errors are added to `effect_log` instead of being raised."""
        for node in nodes:
            self.boot(node)

    def boot(self, node: str, incarnation: int = 1) -> Host:
        """Start a new host on the node, which keeps only what is on the node's disk."""
        address = Address(node, "s", "edge", "bulk~j")
        blobs = BlobTable(self.disks[node])
        self.checkpoint_indexes[node] = self.disks[node].load()
        machine_type = self.machine_type
        roles: dict[str, type[Machine]] = {task.split("-", maxsplit=1)[0]: machine_type for task in self.scripts}
        self.persists = [(other, persist) for other, persist in self.persists if other != node]
        self.computes = [(other, compute) for other, compute in self.computes if other != node]
        host = self.hosts[node] = Host(
            address,
            job="j",
            incarnation=incarnation,
            program=Program(roles, (TextMessage, RowsMessage, ForwardedRows), lockstep=self.lockstep),
            build=lambda peer: machine_type(task=peer.task),
            refs=RefStore(IntCodec(), blobs, f"{node}-{incarnation}"),
            endpoint=Endpoint(address, "main", "j", incarnation, blobs),
            shelf=self.checkpoint_indexes[node],
            gate=self.gates.get(node, RowConsentGate()),
        )
        return host

    def publish_placement(self, *peers: Peer, only: tuple[str, ...] = (), history_seen: int = 0, **fields: Any) -> None:
        """Send the hosts a table with the next view.

        Args:
            peers: The tasks. By default they stay as they are.
            only: The nodes that get the table. By default all do.
            history_seen: The number of rounds that the coordinator has stored.
            fields: Further fields of `Placement`. The clients in `ingress` get the address of an `ExternalSender`.
        """
        fields.setdefault("places", dict.fromkeys(fields.get("ingress", {}), ("out", "cloud")))
        self.view += 1
        self.peers = peers or self.peers
        table = Placement("j", self.view, self.peers[0].task, self.peers, **fields)
        for node in only or tuple(self.hosts):
            self.hosts[node].on_placement(self.now, DesiredJob("j", {}, table, stored_rounds=history_seen))
        self.settle()

    def settle(self) -> None:
        """Perform effects until none is left. Disk writes and ops are only queued."""
        # The loop is bounded because a refused message is sent again at once while two hosts' tables differ.
        for _ in range(100):
            progressed = False
            for node, host in self.hosts.items():
                if (at := host.next_timer()) is not None and at <= self.now:
                    host.on_timer(self.now)
                for effect in host.take_effects():
                    progressed = True
                    match effect:
                        case Persist(record, replica):
                            self.persists.append((node, effect))
                            self.effect_log.append(
                                f"{node} persist {record.task} {record.label}{' copy' if replica else ''}"
                            )
                        case Compute():
                            self.computes.append((node, effect))
                            self.effect_log.append(f"{node} compute {effect.task} {effect.op}")
                        case SubscribeBroadcasts(broadcasts):
                            self.effect_log.append(
                                f"{node} listen {' '.join(f'{role}<{sender}' for role, sender in broadcasts)}"
                            )
                        case LogError(where, error):
                            if not self.records_errors:
                                raise error
                            self.effect_log.append(f"{node} fault {where}")
                        case PublishFrame(topic, payload, _):
                            self._route_frame(node, topics.parse(topic), bytes(payload))
                        case _:
                            pass
                assert violated_invariants(host) == [], list(host.recent_events())
            for sender in self.external_senders.values():
                for topic, payload in sender.take(self.now):
                    progressed = True
                    route = topics.parse(topic)
                    if route.target in self.hosts:
                        self.hosts[route.target].on_frame(self.now, route, payload)
            if not progressed:
                break

    def _route_frame(self, node: str, route: topics.Route, payload: bytes) -> None:
        """Pass a frame from the host on `node` to its receivers. The plane `cast` is for broadcasts to a role."""
        if route.target == "coordinator":
            self.results.append(payload)
        elif self.frames_in_flight is not None:
            self.frames_in_flight.append((route, payload))
        elif route.target in self.hosts and not self.partitioned & {route.target, node} and route.kind == "bulk~j":
            self.hosts[route.target].on_frame(self.now, route, payload)
        elif route.plane == "cast" and node not in self.partitioned:
            nodes_with_role = {task.node for task in self.peers if route.target == f"j~{task.role}"}
            for other in sorted(nodes_with_role - self.partitioned - {node}):
                if other in self.hosts:
                    self.hosts[other].on_frame(self.now, route, payload)
        elif route.target in self.external_senders:
            self.external_senders[route.target].endpoint.on_frame(self.now, route, payload)

    def finish_writes(self, *nodes: str) -> list[str]:
        """Complete the queued disk writes of these nodes, or of all, in order, and return a description of each."""
        done = []
        while chosen := next(((node, write) for node, write in self.persists if not nodes or node in nodes), None):
            self.persists.remove(chosen)
            node, persist = chosen
            if not self.hosts[node].should_persist(persist):
                continue
            self.disks[node].write(persist.record, persist.replica, self.hosts[node].refs.blobs.get)
            self.hosts[node].on_persisted(self.now, persist.record, persist.replica)
            done.append(f"{node} {persist.record.task} {persist.record.label}{' copy' if persist.replica else ''}")
            self.settle()
        return done

    def finish_op(self, value: int = 7) -> None:
        """Complete the oldest op, with `value` as each of its outputs."""
        node, compute = self.computes.pop(0)
        host = self.hosts[node]
        for handle in compute.into.values():
            host.refs.store(compute.task, handle, value, compute.epoch)
        host.on_op_completed(
            self.now, compute, {"out": value} if not compute.into else dict.fromkeys(compute.into, value), {}
        )
        self.settle()

    def advance(self, seconds: float) -> None:
        self.now += seconds
        for host in self.hosts.values():
            host.on_timer(self.now)
        self.settle()

    def machine_of(self, task: str) -> ScriptedMachine:
        found = [host._host_state.tasks[task].machine for host in self.hosts.values() if task in host._host_state.tasks]
        assert len(found) == 1 and isinstance(found[0], ScriptedMachine)
        return found[0]

    def received_by(self, task: str) -> list[str]:
        return self.machine_of(task).received

    def running_tasks(self, node: str) -> list[str]:
        return sorted(self.hosts[node]._host_state.tasks)


def moved_peer(old: Peer, node: str, view: int, incarnation: int = 1) -> Peer:
    """Describe the task after it has moved to `node` in this view."""
    return replace(old, node=node, incarnation=incarnation, since=view)


def gone_peer(old: Peer) -> Peer:
    """Describe the task after the coordinator has lost its node."""
    return replace(old, incarnation=0)
