"""The Call of a cluster's open round: its content, the members that have it, and those that bring its weights to others. Pure."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Ref, Send
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.offload.movement.messages import Lost
from fog_learning.protocols.tree.channel import HeadChannel
from fog_learning.protocols.tree.evaluation import Evaluate
from fog_learning.protocols.tree.messages import Call, Child, Line, PassOn
from fog_learning.protocols.tree.subtrees import Places


class Cohort(Struct, frozen=True):
    """Who takes part in a round, if clusters or nodes are sampled."""

    fraction: float = 1.0
    """Part of the members with clusters of their own that take part, at least one."""
    chosen: Slots | None = None
    """Slots that take part; None: all."""
    below: dict[str, Slots] = {}
    """Member that heads a cluster -> its part of `chosen`."""
    gains: dict[str, dict[int, float]] | UnsetType = UNSET
    """Member -> the gains of its chosen slots, if the round has gains."""

    @classmethod
    def of(cls, fraction: float, chosen: Slots | None, places: Places) -> Cohort:
        return cls(fraction, chosen, {} if chosen is None else places.by_member(chosen))

    def weighed(self, gains: Mapping[int, float] | UnsetType, children: Mapping[str, Child]) -> Cohort:
        """With these gains of slots divided among the members. children: the live members."""
        if gains is UNSET or not gains:
            return self
        slots = {name: self.below.get(name, (child.slot,)) for name, child in children.items()}
        own = {name: {slot: gains[slot] for slot in each if slot in gains} for name, each in slots.items()}
        return Cohort(self.fraction, self.chosen, self.below, {name: each for name, each in own.items() if each})

    def gains_of(self, name: str) -> dict[int, float] | UnsetType:
        return UNSET if self.gains is UNSET else self.gains.get(name, UNSET)

    def allowed(self, names: Iterable[str], children: Mapping[str, Child]) -> tuple[str, ...]:
        """Those of the members that have a chosen slot, or have one below them. children: the live members."""
        if self.chosen is None:
            return tuple(names)
        slots = set(self.chosen)
        return tuple(name for name in names if name in self.below or (name in children and children[name].slot in slots))

    def members(self, children: Mapping[str, Child], awaited: Iterable[str], dice: str) -> tuple[str, ...]:
        """The members that a round calls at its opening. awaited: lost heads; dice: name of a random stream."""
        heads = sorted({*awaited, *(name for name, child in children.items() if child.heads)})
        if self.fraction < 1.0 and heads:
            heads = random.Random(dice).sample(heads, max(1, math.ceil(self.fraction * len(heads) - 1e-9)))
        return self.allowed(sorted({*heads, *(name for name, child in children.items() if not child.heads)}), children)


def headed(names: Sequence[str], dice: str) -> tuple[str, ...]:
    """The members, with a random one first."""
    first = random.Random(dice).choice(names)
    return (first, *(name for name in names if name != first))


class Calling(Struct):
    """State of the newest Call, on the side of the head, whose task is `me`."""

    me: str
    downlink: Literal["relay", "direct"]
    """relay: a member passes the weights on to others of its site; direct: the head sends them to each member."""
    number: int = -1
    root: int = 0
    line: Line = ()
    weights: Ref | None = None
    whole: bool = True
    """`weights` hold all blocks of the model."""
    base: Ref | None = None
    """A whole model for members that lack the other blocks; None if no member can lack them."""
    cohort: Cohort = Cohort()
    d2d: bool = False
    holders: tuple[str, ...] = ()
    """Members that have the Call's weights: they answered, or this head sent them the bytes."""
    served: dict[str, str] = {}
    """Member -> neighbour that was asked to bring it the weights."""
    failed: tuple[tuple[str, str], ...] = ()
    """(neighbour, member) whom it did not bring them in time: the head sends them itself, until one of the two is a new instance."""
    interrupted: tuple[str, ...] | UnsetType = UNSET
    """Members whose link has broken amid a round. The head sends them the weights itself, so that a transfer that it has begun goes on."""
    lost: dict[int, Lost] = {}
    """As in Call."""
    defer_s: float = 30.0
    """Seconds that a neighbour has for it."""
    evaluate: Evaluate | UnsetType = UNSET
    steps: int | UnsetType = UNSET
    """As in Call; the owner sets them."""

    def open(self, number: int, root: int, line: Line, weights: Ref, whole: bool, base: Ref | None, cohort: Cohort) -> None:
        """Begin the Call of another round, which no member has yet."""
        self.number, self.root, self.weights, self.whole, self.base, self.cohort = number, root, weights, whole, base, cohort
        self.renew(line)

    def renew(self, line: Line) -> None:
        """Give the Call a newer line, so that all members need it again."""
        self.line, self.holders, self.served = line, (), {}

    def is_of(self, number: int, line: Line) -> bool:
        """Whether an answer with this number and line belongs to the Call."""
        return (number, line) == (self.number, self.line)

    @property
    def like(self) -> Ref:
        """Weights whose form the members' updates have, less the blocks that they lack."""
        like = self.base or self.weights
        assert like is not None
        return like

    def message(self, name: str) -> Call:
        """The Call for one member."""
        assert self.weights is not None
        return Call(
            self.number,
            self.root,
            self.weights,
            self.me,
            self.line,
            self.d2d,
            whole=self.whole,
            lost=self.lost,
            chosen=self.cohort.below.get(name),
            gains=self.cohort.gains_of(name),
            evaluate=self.evaluate,
            steps=self.steps,
        )

    def held_by(self, name: str) -> None:
        """The member has the Call, as its answer shows."""
        if name not in self.holders:
            self.holders = (*self.holders, name)

    def lost_by(self, name: str) -> None:
        """The instance of the member that had the Call is gone."""
        self.holders = tuple(other for other in self.holders if other != name)
        self.served.pop(name, None)
        self.failed = tuple(pair for pair in self.failed if name not in pair)

    def joined(self, name: str, was_interrupted: bool) -> None:
        others = tuple(other for other in self.interrupted or () if other != name)
        self.interrupted = ((*others, name) if was_interrupted else others) or UNSET

    def unserved(self, name: str, seconds: float) -> None:
        """The member has the weights, but not from a neighbour. seconds: since the round opened; sooner than `defer_s` no neighbour is to blame."""
        if (neighbour := self.served.pop(name, None)) is not None and seconds >= self.defer_s:
            self.failed = (*self.failed, (neighbour, name))
        self.held_by(name)

    def relays(self, name: str) -> bool:
        """Whether the member was asked to pass the weights on."""
        return name in self.served.values()

    def orphans(self, missing: Iterable[str], children: Mapping[str, Child]) -> tuple[str, ...]:
        """Return those of the `missing` that may lack the Call: the neighbour that brings the weights is gone, or they joined during a consensus."""
        self.served = {name: neighbour for name, neighbour in self.served.items() if neighbour in self.holders and neighbour in children}
        return tuple(name for name in missing if name in children and name not in self.holders and name not in self.served)

    def give(self, names: tuple[str, ...], children: Mapping[str, Child], channel: HeadChannel, places: Places) -> list[Command]:
        """Give the Call to members. children: the live ones.

        downlink: direct: with the weights. relay, which needs a channel with whole models: a neighbour of their site that has the weights brings
        them; without one, d2d the first of the members. What counts is in any case the Call, which each gets from this head.
        """
        commands, rest = list[Command](), list(names)
        self.served = {name: neighbour for name, neighbour in self.served.items() if name not in names}
        if self.downlink == "relay":
            near: dict[str, str] = {}  # site -> the first of its members that has the weights
            for name in self.holders:
                if name in children and name not in names:
                    near.setdefault(children[name].site, name)
            for site, neighbour in near.items():
                if served := self._serve(neighbour, [name for name in rest if children[name].site == site]):
                    commands.append(Send(neighbour, PassOn(self.number, self.line, served)))
            rest = [name for name in names if name not in self.served]
            if rest and self.d2d:
                served = self._serve(rest[0], rest[1:])
                commands.append(Send(rest[0], replace(self.message(rest[0]), relay=served), latest=True))
                self.held_by(rest[0])
                rest = [name for name in rest[1:] if name not in served]
        for name in rest:
            self.held_by(name)
        commands += channel.calls({name: self.message(name) for name in rest}, children, places)
        relayed = {name: replace(self.message(name), relayed=True) for name in names if name in self.served}
        return [*commands, *(Send(name, call, latest=True, defer_s=self.defer_s) for name, call in relayed.items())]

    def _serve(self, neighbour: str, names: list[str]) -> tuple[str, ...]:
        """Note that the neighbour brings the weights to these members; returns those that it has not failed before."""
        served = tuple(name for name in names if (neighbour, name) not in self.failed and name not in (self.interrupted or ()))
        self.served |= dict.fromkeys(served, neighbour)
        return served
