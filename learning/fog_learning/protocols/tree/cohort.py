"""The members of a cluster that take part in a round: a fraction of its clusters, or those with slots that the root has chosen. Pure."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Mapping

from msgspec import UNSET, Struct, UnsetType

from fog_common.runtime.slots import Slots
from fog_learning.protocols.tree.messages import Child
from fog_learning.protocols.tree.places import Places


class Cohort(Struct, frozen=True):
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
