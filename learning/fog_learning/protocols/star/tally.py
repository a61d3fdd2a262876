"""What the open round of a star has collected so far."""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import Handle, Metrics, Ref
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation_sums import weighted_mean
from fog_learning.protocols.rounds.slow_members import Instance
from fog_learning.protocols.star.messages import UpdateIds, UpdateKey
from fog_learning.strategies.commands import UpdateBatches


class ReceivedUpdate(Struct):
    """One update of the open round, without its weights."""

    slots: Slots
    examples: int
    metrics: Metrics = field(name="numbers")
    evaluation: Metrics = field(default={}, name="rating")
    refusal_reason: str = field(default="", name="why")
    """Reason for which the update was refused; '' if it counts."""
    weights: Ref | None = None
    """Until the round closes, if its updates are not added up as they come."""

    @property
    def slot(self) -> int:
        return self.slots.members[0]


class RoundTally(Struct, omit_defaults=True):
    """A server begins a new one with each round. Only a channel that collects held-back updates makes a checkpoint within a round."""

    updates: list[ReceivedUpdate] = field(default_factory=list, name="answers")
    sum: Handle | None = None
    batches: UpdateBatches = field(default_factory=UpdateBatches)
    errors_by_slot: dict[int, str] = field(default_factory=dict, name="troubled")
    """slot -> reason for which it has no update in this round."""
    refused_slots: list[int] = field(default_factory=list, name="refused")
    """Slots whose update was refused."""
    late_updates: list[UpdateKey] = field(default_factory=list, name="mixed")
    """Late updates in the sum."""
    max_staleness: int = field(default=0, name="stale")
    """Rounds by which the oldest of them is late."""
    update_ids: UpdateIds = field(default_factory=dict, name="stamps")
    """Of the updates that were taken."""
    interrupted: dict[str, Instance] = field(default_factory=dict)
    """Trainers that left with the round's call. The runtime completes that call if the same instance returns."""

    @property
    def first_error(self) -> str:
        return next((f"slot {slot}: {self.errors_by_slot[slot]}" for slot in sorted(self.errors_by_slot)), "")

    def accepted_updates(self) -> list[ReceivedUpdate]:
        """Return the answers that count, by slot: no result depends on the order in which they came."""
        return sorted((update for update in self.updates if not update.refusal_reason), key=lambda update: update.slot)

    def mean_loss(self) -> float:
        return weighted_mean((update.examples, update.metrics.get("loss")) for update in self.accepted_updates())

    def included_slots(self) -> list[int]:
        """Return the slots of the updates in the round's model, with those of late ones last."""
        return [*(update.slot for update in self.accepted_updates()), *(slot for _, (slot,), _ in self.late_updates)]
