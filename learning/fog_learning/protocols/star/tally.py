"""What the open round of a star has collected so far."""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import Handle, Numbers, Ref
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation_sums import weighted_mean
from fog_learning.protocols.rounds.slow_members import Instance
from fog_learning.protocols.star.messages import Part, Stamps
from fog_learning.strategies.commands import UpdateBatches


class Counted(Struct):
    """One update of the open round, without its weights."""

    slots: Slots
    examples: int
    numbers: Numbers
    rating: Numbers = {}
    why: str = ""
    """Reason for which the update was refused; '' if it counts."""
    weights: Ref | None = None
    """Until the round closes, if its updates are not added up as they come."""

    @property
    def slot(self) -> int:
        return self.slots.members[0]


class Tally(Struct, omit_defaults=True):
    """A server begins a new one with each round. Only a channel that collects held-back updates makes a checkpoint within a round."""

    answers: list[Counted] = field(default_factory=list)
    sum: Handle | None = None
    batches: UpdateBatches = field(default_factory=UpdateBatches)
    troubled: dict[int, str] = field(default_factory=dict)
    """slot -> reason for which it has no update in this round."""
    refused: list[int] = field(default_factory=list)
    """Slots whose update was refused."""
    mixed: list[Part] = field(default_factory=list)
    """Late updates in the sum."""
    stale: int = 0
    """Rounds by which the oldest of them is late."""
    stamps: Stamps = field(default_factory=dict)
    """Of the updates that were taken."""
    interrupted: dict[str, Instance] = field(default_factory=dict)
    """Trainers that left with the round's call. The runtime completes that call if the same instance returns."""

    @property
    def first_trouble(self) -> str:
        return next((f"slot {slot}: {self.troubled[slot]}" for slot in sorted(self.troubled)), "")

    def good(self) -> list[Counted]:
        """Return the answers that count, by slot: no result depends on the order in which they came."""
        return sorted((answer for answer in self.answers if not answer.why), key=lambda answer: answer.slot)

    def loss(self) -> float:
        return weighted_mean((answer.examples, answer.numbers.get("loss")) for answer in self.good())

    def slots(self) -> list[int]:
        """Return the slots of the updates in the round's model, with those of late ones last."""
        return [*(answer.slot for answer in self.good()), *(slot for _, (slot,), _ in self.mixed)]
