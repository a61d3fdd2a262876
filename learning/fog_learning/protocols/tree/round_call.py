"""The Call of a cluster's open round: its content, the members that have it, and those that bring its weights to others. Pure."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Ref, Send
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.offload.movement.messages import LostTrainer
from fog_learning.protocols.tree.channel import HeadChannel
from fog_learning.protocols.tree.evaluation import EvaluationMode
from fog_learning.protocols.tree.messages import Call, Child, Lineage, RelayRequest
from fog_learning.protocols.tree.subtrees import SubtreeIndex


class Cohort(Struct, frozen=True):
    """Who takes part in a round, if clusters or nodes are sampled."""

    fraction: float = 1.0
    """Part of the members with clusters of their own that take part, at least one."""
    chosen_slots: Slots | None = field(default=None, name="chosen")
    """Slots that take part; None: all."""
    slots_by_member: dict[str, Slots] = field(default={}, name="below")
    """Member that heads a cluster -> its part of `chosen_slots`."""
    gains: dict[str, dict[int, float]] | UnsetType = UNSET
    """Member -> the gains of its chosen slots, if the round has gains."""

    @classmethod
    def from_slots(cls, fraction: float, chosen_slots: Slots | None, subtrees: SubtreeIndex) -> Cohort:
        return cls(fraction, chosen_slots, {} if chosen_slots is None else subtrees.group_by_member(chosen_slots))

    def with_gains(self, gains: Mapping[int, float] | UnsetType, children: Mapping[str, Child]) -> Cohort:
        """With these gains of slots divided among the members. children: the live members."""
        if gains is UNSET or not gains:
            return self
        slots = {name: self.slots_by_member.get(name, (child.slot,)) for name, child in children.items()}
        gains_by_member = {name: {slot: gains[slot] for slot in each if slot in gains} for name, each in slots.items()}
        return Cohort(
            self.fraction,
            self.chosen_slots,
            self.slots_by_member,
            {name: each for name, each in gains_by_member.items() if each},
        )

    def gains_of(self, name: str) -> dict[int, float] | UnsetType:
        return UNSET if self.gains is UNSET else self.gains.get(name, UNSET)

    def filter_eligible(self, names: Iterable[str], children: Mapping[str, Child]) -> tuple[str, ...]:
        """Those of the members that have a chosen slot, or have one below them. children: the live members."""
        if self.chosen_slots is None:
            return tuple(names)
        slots = set(self.chosen_slots)
        return tuple(
            name
            for name in names
            if name in self.slots_by_member or (name in children and children[name].slot in slots)
        )

    def select_members(
        self, children: Mapping[str, Child], awaited_heads: Iterable[str], rng_seed: str
    ) -> tuple[str, ...]:
        """The members that a round calls at its opening. awaited: lost heads; dice: name of a random stream."""
        heads = sorted({*awaited_heads, *(name for name, child in children.items() if child.is_head)})
        if self.fraction < 1.0 and heads:
            heads = random.Random(rng_seed).sample(heads, max(1, math.ceil(self.fraction * len(heads) - 1e-9)))
        return self.filter_eligible(
            sorted({*heads, *(name for name, child in children.items() if not child.is_head)}), children
        )


def with_random_first(names: Sequence[str], rng_seed: str) -> tuple[str, ...]:
    """The members, with a random one first."""
    first = random.Random(rng_seed).choice(names)
    return (first, *(name for name in names if name != first))


class CallState(Struct):
    """State of the newest Call, on the side of the head, whose task is `task_id`."""

    task_id: str = field(name="me")
    downlink: Literal["relay", "direct"]
    """relay: a member passes the weights on to others of its site; direct: the head sends them to each member."""
    round_number: int = field(default=-1, name="number")
    root_round: int = field(default=0, name="root")
    lineage: Lineage = field(default=(), name="line")
    weights: Ref | None = None
    is_full_model: bool = field(default=True, name="whole")
    """`weights` hold all blocks of the model."""
    base: Ref | None = None
    """A whole model for members that lack the other blocks; None if no member can lack them."""
    cohort: Cohort = Cohort()
    d2d: bool = False
    holders: tuple[str, ...] = ()
    """Members that have the Call's weights: they answered, or this head sent them the bytes."""
    relay_by_member: dict[str, str] = field(default={}, name="served")
    """Member -> neighbour that was asked to bring it the weights."""
    failed_relays: tuple[tuple[str, str], ...] = field(default=(), name="failed")
    """(neighbour, member) whom it did not bring them in time: the head sends them itself, until one of the two is a new instance."""
    interrupted: tuple[str, ...] | UnsetType = UNSET
    """Members whose link has broken amid a round. The head sends them the weights itself, so that a transfer that it has begun goes on."""
    lost_trainers: dict[int, LostTrainer] = field(default={}, name="lost")
    """As in Call."""
    defer_s: float = 30.0
    """Seconds that a neighbour has for it."""
    evaluate: EvaluationMode | UnsetType = UNSET
    steps: int | UnsetType = UNSET
    """As in Call; the owner sets them."""

    def open_round(
        self,
        round_number: int,
        root_round: int,
        lineage: Lineage,
        weights: Ref,
        is_full_model: bool,
        base: Ref | None,
        cohort: Cohort,
    ) -> None:
        """Begin the Call of another round, which no member has yet."""
        self.round_number, self.root_round, self.weights, self.is_full_model, self.base, self.cohort = (
            round_number,
            root_round,
            weights,
            is_full_model,
            base,
            cohort,
        )
        self.set_lineage(lineage)

    def set_lineage(self, lineage: Lineage) -> None:
        """Give the Call a newer line, so that all members need it again."""
        self.lineage, self.holders, self.relay_by_member = lineage, (), {}

    def matches(self, round_number: int, lineage: Lineage) -> bool:
        """Whether an answer with this number and line belongs to the Call."""
        return (round_number, lineage) == (self.round_number, self.lineage)

    @property
    def template(self) -> Ref:
        """Weights whose form the members' updates have, less the blocks that they lack."""
        template = self.base or self.weights
        assert template is not None
        return template

    def call_for(self, name: str) -> Call:
        """The Call for one member."""
        assert self.weights is not None
        return Call(
            self.round_number,
            self.root_round,
            self.weights,
            self.task_id,
            self.lineage,
            self.d2d,
            is_full_model=self.is_full_model,
            lost_trainers=self.lost_trainers,
            chosen_slots=self.cohort.slots_by_member.get(name),
            gains=self.cohort.gains_of(name),
            evaluate=self.evaluate,
            steps=self.steps,
        )

    def add_holder(self, name: str) -> None:
        """The member has the Call, as its answer shows."""
        if name not in self.holders:
            self.holders = (*self.holders, name)

    def remove_holder(self, name: str) -> None:
        """The instance of the member that had the Call is gone."""
        self.holders = tuple(other for other in self.holders if other != name)
        self.relay_by_member.pop(name, None)
        self.failed_relays = tuple(pair for pair in self.failed_relays if name not in pair)

    def on_joined(self, name: str, was_interrupted: bool) -> None:
        others = tuple(other for other in self.interrupted or () if other != name)
        self.interrupted = ((*others, name) if was_interrupted else others) or UNSET

    def on_relay_missed(self, name: str, seconds: float) -> None:
        """The member has the weights, but not from a neighbour. seconds: since the round opened; sooner than `defer_s` no neighbour is to blame."""
        if (neighbour := self.relay_by_member.pop(name, None)) is not None and seconds >= self.defer_s:
            self.failed_relays = (*self.failed_relays, (neighbour, name))
        self.add_holder(name)

    def is_relay(self, name: str) -> bool:
        """Whether the member was asked to pass the weights on."""
        return name in self.relay_by_member.values()

    def unreached_members(self, missing: Iterable[str], children: Mapping[str, Child]) -> tuple[str, ...]:
        """Return those of the `missing` that may lack the Call: the neighbour that brings the weights is gone, or they joined during a consensus."""
        self.relay_by_member = {
            name: neighbour
            for name, neighbour in self.relay_by_member.items()
            if neighbour in self.holders and neighbour in children
        }
        return tuple(
            name
            for name in missing
            if name in children and name not in self.holders and name not in self.relay_by_member
        )

    def send_call(
        self, names: tuple[str, ...], children: Mapping[str, Child], channel: HeadChannel, subtrees: SubtreeIndex
    ) -> list[Command]:
        """Give the Call to members. children: the live ones.

        downlink: direct: with the weights. relay, which needs a channel with whole models: a neighbour of their site that has the weights brings
        them; without one, d2d the first of the members. What counts is in any case the Call, which each gets from this head.
        """
        commands, direct_targets = list[Command](), list(names)
        self.relay_by_member = {
            name: neighbour for name, neighbour in self.relay_by_member.items() if name not in names
        }
        if self.downlink == "relay":
            holder_by_site: dict[str, str] = {}  # site -> the first of its members that has the weights
            for name in self.holders:
                if name in children and name not in names:
                    holder_by_site.setdefault(children[name].site, name)
            for site, neighbour in holder_by_site.items():
                if relay_targets := self._assign_relay(
                    neighbour, [name for name in direct_targets if children[name].site == site]
                ):
                    commands.append(Send(neighbour, RelayRequest(self.round_number, self.lineage, relay_targets)))
            direct_targets = [name for name in names if name not in self.relay_by_member]
            if direct_targets and self.d2d:
                relay_targets = self._assign_relay(direct_targets[0], direct_targets[1:])
                commands.append(
                    Send(
                        direct_targets[0],
                        replace(self.call_for(direct_targets[0]), relay_to=relay_targets),
                        latest=True,
                    )
                )
                self.add_holder(direct_targets[0])
                direct_targets = [name for name in direct_targets[1:] if name not in relay_targets]
        for name in direct_targets:
            self.add_holder(name)
        commands += channel.send_calls({name: self.call_for(name) for name in direct_targets}, children, subtrees)
        relayed = {
            name: replace(self.call_for(name), is_relayed=True) for name in names if name in self.relay_by_member
        }
        return [*commands, *(Send(name, call, latest=True, defer_s=self.defer_s) for name, call in relayed.items())]

    def _assign_relay(self, neighbour: str, names: list[str]) -> tuple[str, ...]:
        """Note that the neighbour brings the weights to these members; returns those that it has not failed before."""
        relay_targets = tuple(
            name
            for name in names
            if (neighbour, name) not in self.failed_relays and name not in (self.interrupted or ())
        )
        self.relay_by_member |= dict.fromkeys(relay_targets, neighbour)
        return relay_targets
