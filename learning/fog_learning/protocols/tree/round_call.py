"""The Call that opens a cluster's round: what it says, which members have it, and who relays its weights to whom.

To save uplink traffic, one member may relay the weights to the others in its site. Members are named by the ids of
their tasks, and `children` always holds the live ones.
"""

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
from fog_learning.protocols.tree.compressed import CompressedHeadChannel
from fog_learning.protocols.tree.evaluation import EvaluationMode
from fog_learning.protocols.tree.messages import Call, Child, Lineage, RelayRequest
from fog_learning.protocols.tree.subtrees import SubtreeIndex


class Cohort(Struct, frozen=True):
    """The participants of a round, in a job that samples clusters or nodes."""

    fraction: float = 1.0
    """The fraction of the sub-clusters that take part. At least one does."""
    chosen_slots: Slots | None = field(default=None, name="chosen")
    """The slots that take part, or None for all."""
    slots_by_member: dict[str, Slots] = field(default={}, name="below")
    """The chosen slots below each member that heads a cluster."""
    gains: dict[str, dict[int, float]] | UnsetType = UNSET
    """With importance sampling, the factors that scale the updates of the chosen slots, by member and slot."""

    @classmethod
    def from_slots(cls, fraction: float, chosen_slots: Slots | None, subtrees: SubtreeIndex) -> Cohort:
        return cls(fraction, chosen_slots, {} if chosen_slots is None else subtrees.group_by_member(chosen_slots))

    def with_gains(self, gains: Mapping[int, float] | UnsetType, children: Mapping[str, Child]) -> Cohort:
        """Return a copy in which the slots' `gains` are grouped by the member that has each slot at or below it."""
        if gains is UNSET or not gains:
            return self
        slots = {name: self.slots_by_member.get(name, (child.slot,)) for name, child in children.items()}
        gains_by_member = {
            name: {slot: gains[slot] for slot in member_slots if slot in gains} for name, member_slots in slots.items()
        }
        non_empty_gains = {name: member_gains for name, member_gains in gains_by_member.items() if member_gains}
        return replace(self, gains=non_empty_gains)

    def gains_of(self, name: str) -> dict[int, float] | UnsetType:
        return UNSET if self.gains is UNSET else self.gains.get(name, UNSET)

    def filter_eligible(self, names: Iterable[str], children: Mapping[str, Child]) -> tuple[str, ...]:
        """Return those of `names` that hold a chosen slot, or have one below them."""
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
        """Return the members to call when a round opens.

        Sub-clusters are sampled from the live heads in `children` and the lost ones in `awaited_heads`.
        """
        heads = sorted({*awaited_heads, *(name for name, child in children.items() if child.is_head)})
        if self.fraction < 1.0 and heads:
            # The 1e-9 keeps a rounding error from lifting a whole number to the next one.
            sample_size = max(1, math.ceil(self.fraction * len(heads) - 1e-9))
            heads = random.Random(rng_seed).sample(heads, sample_size)
        trainers = (name for name, child in children.items() if not child.is_head)
        return self.filter_eligible(sorted({*heads, *trainers}), children)


def with_random_first(names: Sequence[str], rng_seed: str) -> tuple[str, ...]:
    """Return the names with a random one moved to the front."""
    first = random.Random(rng_seed).choice(names)
    return (first, *(name for name in names if name != first))


class CallState(Struct):
    """The head's record of its newest Call, and of how the weights reach each member.

    `round_number` is the cluster's round, and `root_round` the round of the tree's root that it is part of.
    """

    task_id: str = field(name="me")
    downlink: Literal["relay", "direct"]
    """With `relay`, a member forwards the weights to others in its site. With `direct`, the head sends them to all."""
    round_number: int = field(default=-1, name="number")
    root_round: int = field(default=0, name="root")
    lineage: Lineage = field(default=(), name="line")
    """Identifies the running processes of all heads from the root down to this one. A restart makes it greater."""
    weights: Ref | None = None
    is_full_model: bool = field(default=True, name="whole")
    """Whether `weights` holds all blocks of the model."""
    base: Ref | None = None
    """A full model for members that lack the other blocks, or None if no member can lack them."""
    cohort: Cohort = Cohort()
    d2d: bool = False
    """Whether the members average among themselves (device to device), instead of sending the head their updates."""
    holders: tuple[str, ...] = ()
    """The members that have the Call's weights, because they have answered or the head has sent them the bytes."""
    relay_by_member: dict[str, str] = field(default={}, name="served")
    """The neighbour that was asked to deliver the weights to each member."""
    failed_relays: tuple[tuple[str, str], ...] = field(default=(), name="failed")
    """The (neighbour, member) pairs whose relay was too late.

    The head does not use such a pair again until one of the two restarts.
    """
    interrupted: tuple[str, ...] | UnsetType = UNSET
    """The members whose link broke during a round. The head sends to them directly, so that its transfer resumes."""
    lost_trainers: dict[int, LostTrainer] = field(default={}, name="lost")
    """In a job that moves examples between nodes, the trainers that the head has declared lost, by slot."""
    defer_s: float = 30.0
    """How many seconds a neighbour has to deliver the weights before the head sends them itself."""
    evaluate: EvaluationMode | UnsetType = UNSET
    """Whether the members evaluate the weights before training, or instead of it."""
    steps: int | UnsetType = UNSET
    """The number of local optimiser steps, if the root chooses it. It is set from outside before a round opens."""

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
        """Start the Call of a new round, which no member has yet."""
        self.round_number = round_number
        self.root_round = root_round
        self.weights = weights
        self.is_full_model = is_full_model
        self.base = base
        self.cohort = cohort
        self.set_lineage(lineage)

    def set_lineage(self, lineage: Lineage) -> None:
        """Give the Call a newer lineage, so that all members need it again."""
        self.lineage = lineage
        self.holders = ()
        self.relay_by_member = {}

    def matches(self, round_number: int, lineage: Lineage) -> bool:
        """Whether an answer with this round number and lineage belongs to the Call."""
        return (round_number, lineage) == (self.round_number, self.lineage)

    @property
    def template(self) -> Ref:
        """A model with the tensor names and shapes that updates must have, apart from any excluded blocks."""
        template = self.base or self.weights
        assert template is not None
        return template

    def call_for(self, name: str) -> Call:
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
        """Record that the member has the Call's weights."""
        if name not in self.holders:
            self.holders = (*self.holders, name)

    def remove_holder(self, name: str) -> None:
        """Forget what is known about a member whose process has gone."""
        self.holders = tuple(other for other in self.holders if other != name)
        self.relay_by_member.pop(name, None)
        self.failed_relays = tuple(pair for pair in self.failed_relays if name not in pair)

    def on_joined(self, name: str, was_interrupted: bool) -> None:
        """Add a member that has joined to `interrupted`, or remove it from there."""
        others = tuple(other for other in self.interrupted or () if other != name)
        interrupted = (*others, name) if was_interrupted else others
        self.interrupted = interrupted or UNSET

    def on_relay_missed(self, name: str, seconds: float) -> None:
        """Record that the member got the weights without a neighbour's help, `seconds` after the round opened.

        The relay counts as failed only if the neighbour has had its full `defer_s`.
        """
        neighbour = self.relay_by_member.pop(name, None)
        if neighbour is not None and seconds >= self.defer_s:
            self.failed_relays = (*self.failed_relays, (neighbour, name))
        self.add_holder(name)

    def is_relay(self, name: str) -> bool:
        """Whether the member was asked to relay the weights."""
        return name in self.relay_by_member.values()

    def unreached_members(self, missing: Iterable[str], children: Mapping[str, Child]) -> tuple[str, ...]:
        """Return those of the `missing` members that may lack the Call, and forget the relays that are gone.

        A member may lack the Call because its relay is gone, or because it joined while the others were averaging.
        """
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
        self,
        names: tuple[str, ...],
        children: Mapping[str, Child],
        channel: CompressedHeadChannel | UnsetType,
        subtrees: SubtreeIndex,
    ) -> list[Command]:
        """Return the commands that send the Call to the members `names`.

        With `downlink: direct`, each Call carries the weights, which `channel` may compress. With `relay`, which rules
        out compression, a neighbour in the same site that has the weights forwards them. If there is none, in d2d mode
        the first of `names` becomes the relay.

        A member with a relay still gets its Call from the head, and acts only on that, but the head holds back the
        bytes of the weights for `defer_s`. A Call is sent as `latest`, so it replaces an older one that is still
        queued.
        """
        commands: list[Command] = []
        direct_targets = list(names)
        self.relay_by_member = {
            name: neighbour for name, neighbour in self.relay_by_member.items() if name not in names
        }
        if self.downlink == "relay":
            holder_by_site: dict[str, str] = {}  # the first member in each site that has the weights
            for name in self.holders:
                if name in children and name not in names:
                    holder_by_site.setdefault(children[name].site, name)
            for site, neighbour in holder_by_site.items():
                same_site = [name for name in direct_targets if children[name].site == site]
                if relay_targets := self._assign_relay(neighbour, same_site):
                    commands.append(Send(neighbour, RelayRequest(self.round_number, self.lineage, relay_targets)))
            direct_targets = [name for name in names if name not in self.relay_by_member]
            if direct_targets and self.d2d:
                relay = direct_targets[0]
                relay_targets = self._assign_relay(relay, direct_targets[1:])
                commands.append(Send(relay, replace(self.call_for(relay), relay_to=relay_targets), latest=True))
                self.add_holder(relay)
                direct_targets = [name for name in direct_targets[1:] if name not in relay_targets]
        for name in direct_targets:
            self.add_holder(name)
        calls = {name: self.call_for(name) for name in direct_targets}
        if channel:
            commands += channel.send_calls(calls, children, subtrees)
        else:
            commands += [Send(name, call, latest=True) for name, call in calls.items()]
        for name in names:
            if name in self.relay_by_member:
                call = replace(self.call_for(name), is_relayed=True)
                commands.append(Send(name, call, latest=True, defer_s=self.defer_s))
        return commands

    def _assign_relay(self, neighbour: str, names: list[str]) -> tuple[str, ...]:
        """Make `neighbour` the relay for `names`, and return them. Skip interrupted members and failed pairs."""
        relay_targets = tuple(
            name
            for name in names
            if (neighbour, name) not in self.failed_relays and name not in (self.interrupted or ())
        )
        self.relay_by_member |= dict.fromkeys(relay_targets, neighbour)
        return relay_targets
