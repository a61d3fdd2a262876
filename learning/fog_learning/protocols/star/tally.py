"""The updates and errors that a federated-averaging server has collected in the open round."""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import Handle, Metrics, Ref
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation.evaluation_sums import weighted_mean
from fog_learning.protocols.rounds.slow_members import Instance
from fog_learning.protocols.star.messages import UpdateIds, UpdateKey
from fog_learning.strategies.commands import UpdateBatches


class ReceivedUpdate(Struct):
    """The server's record of one update in the open round."""

    slots: Slots
    """The set of slots whose data is in the update. A trainer's update has only its own."""
    examples: int
    metrics: Metrics = field(name="numbers")
    evaluation: Metrics = field(default={}, name="rating")
    """The metrics of the trainer's evaluation on its held-out data, if it made one."""
    refusal_reason: str = field(default="", name="why")
    """Why the update was refused. It is empty if the update counts."""
    weights: Ref | None = None
    """Kept until the round closes, unless updates are summed as they arrive."""

    @property
    def slot(self) -> int:
        return self.slots.members[0]


class RoundTally(Struct, omit_defaults=True):
    """Everything that one round has collected. The server starts a new tally with each round.

    It is only checkpointed in mid-round under secure aggregation.
    """

    updates: list[ReceivedUpdate] = field(default_factory=list, name="answers")
    sum: Handle | None = None
    """The running sum of the updates."""
    batches: UpdateBatches = field(default_factory=UpdateBatches)
    """Groups the additions to that sum, and tracks which have finished."""
    errors_by_slot: dict[int, str] = field(default_factory=dict, name="troubled")
    """Why each of these slots has no update in this round."""
    refused_slots: list[int] = field(default_factory=list, name="refused")
    """Slots whose update was refused."""
    late_updates: list[UpdateKey] = field(default_factory=list, name="mixed")
    """The updates of earlier rounds that were added to the sum, as (round, slots, hash of the starting weights)."""
    max_staleness: int = field(default=0, name="stale")
    """The number of rounds by which the oldest of them is late."""
    update_ids: UpdateIds = field(default_factory=dict, name="stamps")
    """The IDs of the compressed updates that were added."""
    interrupted: dict[str, Instance] = field(default_factory=dict)
    """The process of each trainer that disconnected before it answered. If it returns, it still gets the request."""

    @property
    def first_error(self) -> str:
        return next((f"slot {slot}: {self.errors_by_slot[slot]}" for slot in sorted(self.errors_by_slot)), "")

    def accepted_updates(self) -> list[ReceivedUpdate]:
        """Return the updates that count, sorted by slot so that no result depends on their order of arrival."""
        return sorted((update for update in self.updates if not update.refusal_reason), key=lambda update: update.slot)

    def mean_loss(self) -> float:
        return weighted_mean((update.examples, update.metrics.get("loss")) for update in self.accepted_updates())

    def included_slots(self) -> list[int]:
        """Return the slots of the updates in the round's model, with those of late ones last."""
        return [*(update.slot for update in self.accepted_updates()), *(slot for _, (slot,), _ in self.late_updates)]
