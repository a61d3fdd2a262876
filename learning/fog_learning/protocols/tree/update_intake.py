"""Updates that the members of a cluster send up to its head: checked, then added up or kept until the round closes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Handle, Ref, Run, Tag
from fog_common.wire.control.slots import Slots
from fog_learning.job.aggregation import Aggregation
from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.messages import Lost
from fog_learning.protocols.rounds.sampling import Showing
from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.tree.channel import HeadChannel
from fog_learning.protocols.tree.compressed import CompressedHeadChannel
from fog_learning.protocols.tree.messages import Child, Contribution, Input, Ready
from fog_learning.protocols.tree.subtrees import Places
from fog_learning.strategies.commands import few

FOREIGN: Final = "it includes slots of other clusters"
TWICE: Final = "another member has one of its slots in this round"
DISPUTES: Final = (FOREIGN, TWICE)
"""Reasons that cost a member the round, and no strike: an honest head may know less of a slot's moves than this one."""


class Intake(Struct):
    """A member that heads a cluster speaks for the slots that the placement has below it, or had in this round."""

    rules: Aggregation
    conduct: Strikes
    places: Places
    sum: Ref | None = None
    kept: dict[str, tuple[Ref, float]] = field(default_factory=dict)
    """Member -> (weights, examples), if the rule compares all updates of a round."""
    refused: tuple[str, ...] = ()
    """Members whose update of this round was refused."""
    disputed: dict[str, Ready | Contribution] = field(default_factory=dict)
    """Member -> its input with slots that another member has now, which speaks first."""
    few: int = 0
    """The last round that had too few updates for the rule."""
    dispute: str = ""
    """The last dispute about slots, for a person."""
    eras: LostTrainers | None = None
    """With moving rows, of members with data."""
    showings: dict[int, Showing] | UnsetType = UNSET
    """Slot -> its last answer, if the rule of `participation` listens."""
    compressed: CompressedHeadChannel | UnsetType = field(default=UNSET, name="coding")
    """A part of ClusterHead.channel, which checkpoints store here."""

    def open(self) -> None:
        """Begin a round."""
        self.sum, self.kept, self.refused, self.disputed = None, {}, (), {}
        self.places.open()

    def doubt(
        self, name: str, said: Ready | Contribution, children: Mapping[str, Child], answers: Mapping[str, Input], missing: Iterable[str]
    ) -> str | None:
        """Reason for which a member's input does not count; '' if others must speak first (see due); None if it counts."""
        child = children.get(name)
        if child is not None and not child.heads:
            if said.slots.members != (child.slot,):
                return "it includes slots of other nodes"
            if why := self.conduct.overstated(name, said.examples):
                return why
        elif self.places.foreign(name, said.slots):
            return FOREIGN
        elif not 0 < said.examples <= (most := self.places.most(said.slots)):
            return f"it claims {said.examples} examples, its nodes have {most}"
        elif said.counts and len(said.counts) != len(said.slots):
            return "its numbers of examples are out of range"
        if any(said.slots & answer.slots for answer in answers.values()):
            return TWICE
        if self._open(name, said, missing):
            self.disputed[name] = said
            return ""
        return None

    def hear(self, said: Ready | Contribution, seconds: float) -> None:
        """The input counts. seconds: since the round opened. The times that a head tells are moved so that its slowest slot took as long."""
        if self.showings is not UNSET:
            below = {} if said.showings is UNSET else said.showings
            told = {slot: below.get(slot) or Showing.of(0.0, said.numbers) for slot in said.slots}
            slowest = max((each.seconds for each in told.values()), default=0.0)
            self.showings |= {slot: Showing(max(0.0, seconds - slowest + each.seconds), each.norm) for slot, each in told.items()}
        if self.eras is not None and len(said.slots) == 1:
            self.eras.hear(said.slots.members[0], said.number, said.used)

    def shown(self, slots: Slots) -> dict[int, Showing] | UnsetType:
        """The showings of a result's slots."""
        return UNSET if self.showings is UNSET else {slot: self.showings[slot] for slot in slots}

    def is_outdated(self, said: Ready | Contribution) -> bool:
        """Whether a member made its input before it was given up."""
        return self.eras is not None and len(said.slots) == 1 and not self.eras.allows(said.slots.members[0], said.era, said.number)

    def give_up(self, child: Child, number: int, counts: bool) -> dict[int, Lost]:
        """A member is gone in this round. counts: its input does. Returns what all members are told of lost ones."""
        if self.eras is None:
            return {}
        if child.slot >= 0:
            self.eras.give_up(child.slot, number, counts)
        return dict(self.eras.lost)

    def due(self, missing: Iterable[str]) -> tuple[str, Ready | Contribution] | None:
        """A disputed input for which nobody has to speak first any more; it leaves the list."""
        missing = tuple(missing)
        name = next((name for name, said in self.disputed.items() if not self._open(name, said, missing)), None)
        return None if name is None else (name, self.disputed.pop(name))

    def _open(self, name: str, said: Ready | Contribution, missing: Iterable[str]) -> bool:
        """Whether a member that has one of the slots by the table has not spoken yet."""
        return not (set(missing) - self.disputed.keys()).isdisjoint(self.places.others(name, said.slots))

    def take(self, channel: HeadChannel, name: str, update: Contribution, like: Ref, total: Handle, tag: Tag, without: str) -> Run:
        """Return the op that checks an update, and adds it to `total` unless the rule keeps each model."""
        run, model = channel.take(self.rules, name, update, self.places, like, total, tag, without)
        if isinstance(self.sum, Blob):  # from a checkpoint within the round
            run = replace(run, refs={**run.refs, "sum": self.sum})
        if model is None:
            self.sum = total
        else:
            self.kept[name] = (model, float(update.examples))
        return run

    def refuse(self, name: str, why: str) -> bool:
        """Count a refused update; returns whether the member's node is out of the job."""
        self.kept.pop(name, None)
        self.refused = (*self.refused, name)
        if why in DISPUTES:
            self.dispute = f"{name} was left out of a round: {why}"
            return False
        return self.conduct.refuse(name, why)

    def merge(self, channel: HeadChannel, like: Ref, tag: Tag, without: str) -> Run:
        """Return the op that makes one model of the round's updates."""
        assert not isinstance(self.sum, Blob)
        return channel.merge(self.rules, [self.kept[name] for name in sorted(self.kept)], like, self.sum, tag, without)

    def note(self) -> str:
        return "; ".join(filter(None, (self.conduct.note(), self.dispute, few(self.rules, self.few))))
