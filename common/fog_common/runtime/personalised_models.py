"""The end of a job whose nodes have models of their own. Pure (ADR 44).

The root's host holds its machine's Finish back, and gives the task's events to a Collector. The host of each slot answers in place of its
machine. Nothing of this is in a Save: a root that falls back finishes again, and so asks again.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Final, Literal

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Command,
    Delivered,
    Event,
    Finish,
    Joined,
    Left,
    Machine,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    RunOp,
    Send,
    SetTimer,
    Started,
    Waiting,
)
from fog_common.transfer.frames import is_hash
from fog_common.wire.control.personalised_models import MissingModelReason

RESTART_GRACE_S: Final = 10.0
"""Wait for a task that is not live, since a worker that restarts is back within this time."""
KEEP_MODEL_OP: Final = "keep_own_model"
"""The op, of no method, that writes `own` over `shared` to the node's disk."""
_OP_TAG: Final = "own model"


class CollectionPolicy(Struct, frozen=True):
    """How a job collects. Each host has them from the job's spec, so that no root can fetch a model that is to stay."""

    role: str
    """Of the tasks that have the models."""
    derived_from_shared: bool
    """A task makes its model of the result's weights."""
    overlays_shared: bool
    """The result's weights are a model, and give the tensors that an own one lacks."""
    stays_on_node: bool
    wait_s: float
    max_total_bytes: int
    """Of all models together."""
    withheld: bool = False
    """The model of this host's node stays, whatever the job says."""


class CollectionMessage(Struct, frozen=True):
    """Base of messages whose bytes count as the job's result."""


class PersonalisedModelRequest(CollectionMessage, frozen=True, tag="OwnWanted"):
    """Root -> tasks with data, at least once. shared: the result's weights, if a node needs them."""

    shared: Ref | None = None


class PersonalisedModelReply(CollectionMessage, frozen=True, tag="OwnModel"):
    """The answer: a model, or why it does not come. The first one of a slot counts."""

    model: Ref | Literal["stays", "untrained", "failed", "lacks_shared"]
    """lacks_shared: the node's owner keeps the model at home, and the question is to come again with the shared weights."""


COLLECTION_MESSAGES: Final = (PersonalisedModelRequest, PersonalisedModelReply)


class ModelCollector(Struct):
    policy: CollectionPolicy
    finish: Finish
    """Of the root's machine."""
    started_at: float
    pending_slots: dict[str, int]
    """Task -> slot, of those that have not answered."""
    offline_tasks: set[str]
    """Those of them that are not live."""
    left_at: float
    """Time at which the last of these left."""
    models: dict[int, Blob | MissingModelReason] = field(default_factory=dict)
    """By slot; of all slots once the Finish is returned."""
    size_heap: list[tuple[int, int]] = field(default_factory=list)
    """Heap of (-bytes, slot) of the models that are held."""
    collected_bytes: int = 0
    sent_shared_to: set[str] = field(default_factory=set)
    """Tasks that have got the shared weights at their request."""
    timer_at: float | None = None
    finished: bool = False

    @classmethod
    def of(cls, policy: CollectionPolicy, finish: Finish, peers: Iterable[Peer], now: float) -> ModelCollector:
        """peers: of the table, live or not. The first event must be Started."""
        owners = [peer for peer in peers if peer.role == policy.role]
        return cls(
            policy,
            finish,
            now,
            {peer.task: peer.slot for peer in owners},
            {peer.task for peer in owners if not peer.live},
            now,
        )

    def step(self, event: Event, now: float) -> list[Command]:
        if self.finished:
            return []
        commands: list[Command] = []
        match event:
            case Started():
                commands.append(Broadcast(self.policy.role, self._build_request()))
            case Joined(peer) if peer.task in self.pending_slots:
                self.offline_tasks.discard(peer.task)
                commands.append(Send(peer.task, self._build_request(peer.task), latest=True))
            case Left(peer, False) if peer.task in self.pending_slots:
                self.offline_tasks.add(peer.task)
                self.left_at = now
            case Delivered(sender, PersonalisedModelReply("lacks_shared")) if (
                sender in self.pending_slots and sender not in self.sent_shared_to
            ):
                self.sent_shared_to.add(sender)
                commands.append(Send(sender, self._build_request(sender), latest=True))
            case Delivered(sender, PersonalisedModelReply(model)) if (
                sender in self.pending_slots and model != "lacks_shared"
            ):
                self.offline_tasks.discard(sender)
                self._add_model(self.pending_slots.pop(sender), model)
        if not self.pending_slots or now >= self._deadline():
            self.finished = True
            self.models |= {
                slot: "away" if task in self.offline_tasks else "silent" for task, slot in self.pending_slots.items()
            }
            return [self.finish]
        if self.timer_at != self._deadline():
            self.timer_at = self._deadline()
            commands.append(SetTimer(self.timer_at))
        return commands

    def waiting(self, now: float) -> Waiting:
        received = len(self.models)
        return Waiting(
            "the nodes' personalised models",
            received,
            received + len(self.pending_slots),
            tuple(self.pending_slots),
            self.started_at,
            self._deadline(),
            "finishes",
        )

    def _build_request(self, task: str = "") -> PersonalisedModelRequest:
        needs_shared = (
            self.policy.derived_from_shared
            or (self.policy.stays_on_node and self.policy.overlays_shared)
            or task in self.sent_shared_to
        )
        return PersonalisedModelRequest(self.finish.refs.get("weights") if needs_shared else None)

    def _deadline(self) -> float:
        latest = self.started_at + self.policy.wait_s
        return (
            min(latest, self.left_at + RESTART_GRACE_S)
            if len(self.offline_tasks) == len(self.pending_slots)
            else latest
        )

    def _add_model(self, slot: int, model: Ref | MissingModelReason) -> None:
        """The largest models go first, so that no node can push out those of the others."""
        if isinstance(model, str):
            self.models[slot] = model
        elif self.policy.stays_on_node or not (isinstance(model, Blob) and is_hash(model.digest)):
            self.models[slot] = "unfit"
        else:
            self.models[slot] = model
            self.collected_bytes += model.size
            heappush(self.size_heap, (-model.size, slot))
        while self.collected_bytes > self.policy.max_total_bytes:
            size, largest = heappop(self.size_heap)
            self.models[largest], self.collected_bytes = "too_large", self.collected_bytes + size


class ModelProvider(Struct):
    """The part of a task with data. It makes one model at a time, for the newest question."""

    policy: CollectionPolicy
    request: PersonalisedModelRequest | None = None
    request_count: int = 0
    """Questions so far, of which the number is in the tags."""

    def step(self, machine: Machine, root: str, event: Event) -> list[Command] | None:
        """None for an event that is the machine's."""
        match event:
            case Delivered(sender, PersonalisedModelRequest() as request) if sender == root:
                busy, self.request, self.request_count = self.request is not None, request, self.request_count + 1
                return [] if busy else self._prepare_model(machine, root)
            case Delivered(_, CollectionMessage()):
                return []
            case OpCompleted((str(tag), _, request_number)) | OpFailed((str(tag), _, request_number)) if (
                tag == _OP_TAG and request_number != self.request_count
            ):
                return self._prepare_model(machine, root)
            case OpCompleted((str(tag), "made", _), refs) if tag == _OP_TAG:
                return self._send_or_keep(root, refs.get("own") or refs.get("weights"))
            case OpCompleted((str(tag), _, _)) | OpFailed((str(tag), _, _)) if tag == _OP_TAG:
                return self._reply(
                    root, PersonalisedModelReply("stays" if isinstance(event, OpCompleted) else "failed")
                )
        return None

    @property
    def _stays_on_node(self) -> bool:
        return self.policy.stays_on_node or self.policy.withheld

    def _prepare_model(self, machine: Machine, root: str) -> list[Command]:
        assert self.request is not None
        if (
            (self.policy.derived_from_shared or self._stays_on_node)
            and self.policy.overlays_shared
            and self.request.shared is None
        ):
            return self._reply(root, PersonalisedModelReply("lacks_shared"))
        model = machine.personalised_model(self.request.shared if self.policy.derived_from_shared else None)
        return (
            [replace(model, tag=(_OP_TAG, "made", self.request_count))]
            if isinstance(model, RunOp)
            else self._send_or_keep(root, model)
        )

    def _send_or_keep(self, root: str, model: Ref | None) -> list[Command]:
        assert self.request is not None
        if model is None or not self._stays_on_node:
            return self._reply(root, PersonalisedModelReply(model or "untrained"))
        shared = (
            {"shared": self.request.shared} if self.policy.overlays_shared and self.request.shared is not None else {}
        )
        return [RunOp(KEEP_MODEL_OP, {"own": model, **shared}, (_OP_TAG, "kept", self.request_count))]

    def _reply(self, root: str, reply: PersonalisedModelReply) -> list[Command]:
        self.request = None
        return [Send(root, reply, latest=True)]
