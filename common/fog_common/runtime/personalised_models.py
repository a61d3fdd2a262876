"""Collects the nodes' personalised models at the end of a job (ADR 44). Does no I/O.

When the machine of the root returns `Finish`, its host holds the command back and passes the task's events to a
`ModelCollector`. On each node with data, a `ModelProvider` answers on behalf of the machine. None of this is
checkpointed: a root that is restored finishes again, and so asks again.

In op names, op inputs and wire tags, "own" means personalised, and "shared" is the global model.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Final, Literal

from msgspec import Struct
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
"""How long to wait for a task that is offline. A task whose process restarts is back within this time."""
KEEP_MODEL_OP: Final = "keep_own_model"
"""The built-in op that lays the personalised weights over the shared ones and writes the model to the node's disk."""
_OP_TAG: Final = "own model"
"""Marks the ops of the collection. Their tags are (_OP_TAG, stage, request number), where the stage is "made" for the
op that computes the model and "kept" for the one that writes it to the disk.
"""


class CollectionPolicy(Struct, frozen=True):
    """How a job collects personalised models.

    Each host derives the policy from the job's spec itself, so that a root cannot fetch a model that must stay on its
    node.
    """

    role: str
    """The kind of the tasks that have the models, such as "trainer"."""
    derived_from_shared: bool
    """Whether a task derives its model from the weights of the job's result."""
    overlays_shared: bool
    """Whether the result's weights are a model, which supplies the tensors that a personalised model lacks."""
    stays_on_node: bool
    """Whether each node writes its model to its disk instead of sending it."""
    wait_s: float
    """How long the root waits for the answers."""
    max_total_bytes: int
    """The limit on the size of all collected models together."""
    withheld: bool = False
    """Whether this node keeps its model, whatever the job asks for."""


class CollectionMessage(Struct, frozen=True):
    """Base class of the collection's messages. Their traffic is counted as part of the job's result."""


class PersonalisedModelRequest(CollectionMessage, frozen=True, tag="OwnWanted"):
    """The root's request for a task's model, sent at least once.

    `shared` holds the weights of the job's result, if the node needs them.
    """

    shared: Ref | None = None


class PersonalisedModelReply(CollectionMessage, frozen=True, tag="OwnModel"):
    """A task's model, or the reason why it sends none. Only the first answer of a slot counts."""

    model: Ref | Literal["stays", "untrained", "failed", "lacks_shared"]
    """With "stays", the model was written to the node's disk. With "lacks_shared", the task asks the root to repeat the
    request with the shared weights.
    """


COLLECTION_MESSAGES: Final = (PersonalisedModelRequest, PersonalisedModelReply)


class ModelCollector(Struct):
    """The root's side of the collection, a state machine that takes over once the root's machine has finished.

    It broadcasts a request, and repeats it to each task that rejoins. It returns the root's `Finish` when every task
    has answered or the deadline has passed. A slot without an answer is then recorded as "away" if its task is offline,
    and as "silent" otherwise.
    """

    policy: CollectionPolicy
    finish: Finish
    """The command that the root's machine returned."""
    started_at: float
    pending_slots: dict[str, int]
    """The slot of each task that has not answered."""
    offline_tasks: set[str]
    """The pending tasks that are offline."""
    left_at: float
    """When the last of the offline tasks left."""
    models: dict[int, Blob | MissingModelReason] = {}
    """Each slot's model, or why it is missing. It covers all slots once `Finish` has been returned."""
    size_heap: list[tuple[int, int]] = []
    """A heap of (-bytes, slot) of the collected models, so that the largest comes first."""
    collected_bytes: int = 0
    sent_shared_to: set[str] = set()
    """The tasks that asked for the shared weights and were sent them."""
    timer_at: float | None = None
    finished: bool = False

    @classmethod
    def of(cls, policy: CollectionPolicy, finish: Finish, peers: Iterable[Peer], now: float) -> ModelCollector:
        """Create a collector for the tasks in `peers`, online (`live`) or not. Its first event must be `Started`."""
        owners = [peer for peer in peers if peer.role == policy.role]
        return cls(
            policy=policy,
            finish=finish,
            started_at=now,
            pending_slots={peer.task: peer.slot for peer in owners},
            offline_tasks={peer.task for peer in owners if not peer.live},
            left_at=now,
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
                # With `latest`, a message makes the earlier ones of its type to that task obsolete.
                commands.append(Send(peer.task, self._build_request(peer.task), latest=True))
            case Left(peer, False) if peer.task in self.pending_slots:  # False: no new instance has replaced it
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
        deadline = self._deadline()
        if not self.pending_slots or now >= deadline:
            self.finished = True
            self.models |= {
                slot: "away" if task in self.offline_tasks else "silent" for task, slot in self.pending_slots.items()
            }
            return [self.finish]
        if self.timer_at != deadline:
            self.timer_at = deadline
            commands.append(SetTimer(deadline))
        return commands

    def waiting(self, now: float) -> Waiting:
        """Describe the wait for the job's status, where `then` says what happens at the deadline."""
        received = len(self.models)
        return Waiting(
            what="the nodes' personalised models",
            have=received,
            need=received + len(self.pending_slots),
            who=tuple(self.pending_slots),
            since=self.started_at,
            until=self._deadline(),
            then="finishes",
        )

    def _build_request(self, task: str = "") -> PersonalisedModelRequest:
        """Build the request for one task, or for all.

        It includes the shared weights if the policy shows that the nodes need them, or if the task has asked for them.
        """
        needs_shared = (
            self.policy.derived_from_shared
            or (self.policy.stays_on_node and self.policy.overlays_shared)
            or task in self.sent_shared_to
        )
        return PersonalisedModelRequest(self.finish.refs.get("weights") if needs_shared else None)

    def _deadline(self) -> float:
        """Return when to give up, which is earlier if all pending tasks are offline."""
        latest = self.started_at + self.policy.wait_s
        all_offline = len(self.offline_tasks) == len(self.pending_slots)
        return min(latest, self.left_at + RESTART_GRACE_S) if all_offline else latest

    def _add_model(self, slot: int, model: Ref | MissingModelReason) -> None:
        """Record a slot's answer.

        A model is "unfit" if it should have stayed on its node, or is not a blob named by its hash. If the models
        exceed the size limit, the largest are dropped first, so that no node can push out the others'.
        """
        if isinstance(model, str):
            self.models[slot] = model
        elif self.policy.stays_on_node or not (isinstance(model, Blob) and is_hash(model.digest)):
            self.models[slot] = "unfit"
        else:
            self.models[slot] = model
            self.collected_bytes += model.size
            heappush(self.size_heap, (-model.size, slot))
        while self.collected_bytes > self.policy.max_total_bytes:
            negative_size, largest_slot = heappop(self.size_heap)
            self.models[largest_slot] = "too_large"
            self.collected_bytes += negative_size


class ModelProvider(Struct):
    """A data-holding task's side of the collection. It prepares one model at a time, for the newest request."""

    policy: CollectionPolicy
    request: PersonalisedModelRequest | None = None
    request_count: int = 0
    """The number of requests so far. Op tags carry it, so that an op for an outdated request can be recognised."""

    def step(self, machine: Machine, root: str, event: Event) -> list[Command] | None:
        """Handle an event of the collection. Return None for any other event, which is then the machine's to handle."""
        match event:
            case Delivered(sender, PersonalisedModelRequest() as request) if sender == root:
                busy = self.request is not None
                self.request = request
                self.request_count += 1
                return [] if busy else self._prepare_model(machine, root)
            case Delivered(_, CollectionMessage()):
                return []
            case OpCompleted((str(tag), _, request_number)) | OpFailed((str(tag), _, request_number)) if (
                tag == _OP_TAG and request_number != self.request_count
            ):
                return self._prepare_model(machine, root)
            case OpCompleted((str(tag), "made", _), refs) if tag == _OP_TAG:
                # An op that computes the model may give its output either name.
                return self._send_or_keep(root, refs.get("own") or refs.get("weights"))
            case OpCompleted((str(tag), _, _)) | OpFailed((str(tag), _, _)) if tag == _OP_TAG:
                # The model has been written to the disk, or an op of either stage has failed.
                reply = PersonalisedModelReply("stays" if isinstance(event, OpCompleted) else "failed")
                return self._reply(root, reply)
        return None

    @property
    def _stays_on_node(self) -> bool:
        return self.policy.stays_on_node or self.policy.withheld

    def _prepare_model(self, machine: Machine, root: str) -> list[Command]:
        assert self.request is not None
        # The root does not know that this node withholds its model, and so may have left out the shared weights.
        needs_shared = (self.policy.derived_from_shared or self._stays_on_node) and self.policy.overlays_shared
        if needs_shared and self.request.shared is None:
            return self._reply(root, PersonalisedModelReply("lacks_shared"))
        model = machine.personalised_model(self.request.shared if self.policy.derived_from_shared else None)
        if isinstance(model, RunOp):
            return [replace(model, tag=(_OP_TAG, "made", self.request_count))]
        return self._send_or_keep(root, model)

    def _send_or_keep(self, root: str, model: Ref | None) -> list[Command]:
        """Send the model to the root, or write it to this node's disk if it must stay here."""
        assert self.request is not None
        if model is None or not self._stays_on_node:
            return self._reply(root, PersonalisedModelReply(model or "untrained"))
        inputs = {"own": model}
        if self.policy.overlays_shared and self.request.shared is not None:
            inputs["shared"] = self.request.shared
        return [RunOp(KEEP_MODEL_OP, inputs, (_OP_TAG, "kept", self.request_count))]

    def _reply(self, root: str, reply: PersonalisedModelReply) -> list[Command]:
        self.request = None
        return [Send(root, reply, latest=True)]
