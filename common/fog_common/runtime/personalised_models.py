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
    Cast,
    Command,
    Delivered,
    Event,
    Failed,
    Finish,
    Joined,
    Left,
    Machine,
    Peer,
    Ran,
    Ref,
    Run,
    Send,
    Started,
    Waiting,
    WakeAt,
)
from fog_common.transfer.frames import is_hash
from fog_common.wire.control.personalised_models import OwnLack

GRACE_S: Final = 10.0
"""Wait for a task that is not live, since a worker that restarts is back within this time."""
KEEP: Final = "keep_own_model"
"""The op, of no method, that writes `own` over `shared` to the node's disk."""
_TAG: Final = "own model"


class OwnTerms(Struct, frozen=True):
    """How a job collects. Each host has them from the job's spec, so that no root can fetch a model that is to stay."""

    role: str
    """Of the tasks that have the models."""
    derived: bool
    """A task makes its model of the result's weights."""
    overlays: bool
    """The result's weights are a model, and give the tensors that an own one lacks."""
    stays: bool
    wait_s: float
    most_bytes: int
    """Of all models together."""
    withheld: bool = False
    """The model of this host's node stays, whatever the job says."""


class Handing(Struct, frozen=True):
    """Base of messages whose bytes count as the job's result."""


class OwnWanted(Handing, frozen=True, tag="OwnWanted"):
    """Root -> tasks with data, at least once. shared: the result's weights, if a node needs them."""

    shared: Ref | None = None


class OwnModel(Handing, frozen=True, tag="OwnModel"):
    """The answer: a model, or why it does not come. The first one of a slot counts."""

    model: Ref | Literal["stays", "untrained", "failed", "lacks_shared"]
    """lacks_shared: the node's owner keeps the model at home, and the question is to come again with the shared weights."""


MESSAGES: Final = (OwnWanted, OwnModel)


class Collector(Struct):
    terms: OwnTerms
    finish: Finish
    """Of the root's machine."""
    since: float
    owed: dict[str, int]
    """Task -> slot, of those that have not answered."""
    away: set[str]
    """Those of them that are not live."""
    left_at: float
    """Time at which the last of these left."""
    models: dict[int, Blob | OwnLack] = field(default_factory=dict)
    """By slot; of all slots once the Finish is returned."""
    sizes: list[tuple[int, int]] = field(default_factory=list)
    """Heap of (-bytes, slot) of the models that are held."""
    held_bytes: int = 0
    served: set[str] = field(default_factory=set)
    """Tasks that have got the shared weights at their request."""
    alarm: float | None = None
    over: bool = False

    @classmethod
    def of(cls, terms: OwnTerms, finish: Finish, peers: Iterable[Peer], now: float) -> Collector:
        """peers: of the table, live or not. The first event must be Started."""
        owners = [peer for peer in peers if peer.role == terms.role]
        return cls(terms, finish, now, {peer.task: peer.slot for peer in owners}, {peer.task for peer in owners if not peer.live}, now)

    def step(self, event: Event, now: float) -> list[Command]:
        if self.over:
            return []
        commands: list[Command] = []
        match event:
            case Started():
                commands.append(Cast(self.terms.role, self._wanted()))
            case Joined(peer) if peer.task in self.owed:
                self.away.discard(peer.task)
                commands.append(Send(peer.task, self._wanted(peer.task), latest=True))
            case Left(peer, False) if peer.task in self.owed:
                self.away.add(peer.task)
                self.left_at = now
            case Delivered(sender, OwnModel("lacks_shared")) if sender in self.owed and sender not in self.served:
                self.served.add(sender)
                commands.append(Send(sender, self._wanted(sender), latest=True))
            case Delivered(sender, OwnModel(model)) if sender in self.owed and model != "lacks_shared":
                self.away.discard(sender)
                self._take(self.owed.pop(sender), model)
        if not self.owed or now >= self._until():
            self.over = True
            self.models |= {slot: "away" if task in self.away else "silent" for task, slot in self.owed.items()}
            return [self.finish]
        if self.alarm != self._until():
            self.alarm = self._until()
            commands.append(WakeAt(self.alarm))
        return commands

    def waiting(self, now: float) -> Waiting:
        have = len(self.models)
        return Waiting("the nodes' personalised models", have, have + len(self.owed), tuple(self.owed), self.since, self._until(), "finishes")

    def _wanted(self, task: str = "") -> OwnWanted:
        needed = self.terms.derived or (self.terms.stays and self.terms.overlays) or task in self.served
        return OwnWanted(self.finish.refs.get("weights") if needed else None)

    def _until(self) -> float:
        latest = self.since + self.terms.wait_s
        return min(latest, self.left_at + GRACE_S) if len(self.away) == len(self.owed) else latest

    def _take(self, slot: int, model: Ref | OwnLack) -> None:
        """The largest models go first, so that no node can push out those of the others."""
        if isinstance(model, str):
            self.models[slot] = model
        elif self.terms.stays or not (isinstance(model, Blob) and is_hash(model.digest)):
            self.models[slot] = "unfit"
        else:
            self.models[slot] = model
            self.held_bytes += model.size
            heappush(self.sizes, (-model.size, slot))
        while self.held_bytes > self.terms.most_bytes:
            size, largest = heappop(self.sizes)
            self.models[largest], self.held_bytes = "too_large", self.held_bytes + size


class Giver(Struct):
    """The part of a task with data. It makes one model at a time, for the newest question."""

    terms: OwnTerms
    wanted: OwnWanted | None = None
    asked: int = 0
    """Questions so far, of which the number is in the tags."""

    def step(self, machine: Machine, root: str, event: Event) -> list[Command] | None:
        """None for an event that is the machine's."""
        match event:
            case Delivered(sender, OwnWanted() as wanted) if sender == root:
                busy, self.wanted, self.asked = self.wanted is not None, wanted, self.asked + 1
                return [] if busy else self._begin(machine, root)
            case Delivered(_, Handing()):
                return []
            case Ran((str(tag), _, asked)) | Failed((str(tag), _, asked)) if tag == _TAG and asked != self.asked:
                return self._begin(machine, root)
            case Ran((str(tag), "made", _), refs) if tag == _TAG:
                return self._give(root, refs.get("own") or refs.get("weights"))
            case Ran((str(tag), _, _)) | Failed((str(tag), _, _)) if tag == _TAG:
                return self._answer(root, OwnModel("stays" if isinstance(event, Ran) else "failed"))
        return None

    @property
    def _stays(self) -> bool:
        return self.terms.stays or self.terms.withheld

    def _begin(self, machine: Machine, root: str) -> list[Command]:
        assert self.wanted is not None
        if (self.terms.derived or self._stays) and self.terms.overlays and self.wanted.shared is None:
            return self._answer(root, OwnModel("lacks_shared"))
        model = machine.own_model(self.wanted.shared if self.terms.derived else None)
        return [replace(model, tag=(_TAG, "made", self.asked))] if isinstance(model, Run) else self._give(root, model)

    def _give(self, root: str, model: Ref | None) -> list[Command]:
        assert self.wanted is not None
        if model is None or not self._stays:
            return self._answer(root, OwnModel(model or "untrained"))
        shared = {"shared": self.wanted.shared} if self.terms.overlays and self.wanted.shared is not None else {}
        return [Run(KEEP, {"own": model, **shared}, (_TAG, "kept", self.asked))]

    def _answer(self, root: str, answer: OwnModel) -> list[Command]:
        self.wanted = None
        return [Send(root, answer, latest=True)]
