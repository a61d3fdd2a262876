"""How the head of a cluster checks its members' updates, and sums or keeps them until the round closes.

In hierarchical federated learning, a member is a trainer or the head of a cluster further down the tree. Its *input* to
a round is a MemberUpdate, which brings weights, or a Ready, which says that the member keeps them until asked. Either
lists the slots that contributed to it, and no slot may count twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Handle, Ref, RunOp, Tag
from fog_common.wire.control.slots import Slots
from fog_learning.compression.channel import decode_update_op, merge_decoded_op
from fog_learning.job.aggregation import Aggregation
from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.messages import LostTrainer
from fog_learning.protocols.rounds.reports import join_notes
from fog_learning.protocols.rounds.sampling import SlotObservation
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.tree.compressed import CompressedHeadChannel
from fog_learning.protocols.tree.messages import Child, MemberInput, MemberUpdate, Ready
from fog_learning.protocols.tree.subtrees import SubtreeIndex
from fog_learning.strategies.commands import accept_update_op, merge_updates_op, too_few_updates_note

FOREIGN_SLOTS_REASON: Final = "it includes slots of other clusters"
DUPLICATE_SLOT_REASON: Final = "another member has one of its slots in this round"
DISPUTE_REASONS: Final = (FOREIGN_SLOTS_REASON, DUPLICATE_SLOT_REASON)
"""The refusals that cost a member the round but no strike. An honest head may not know yet that a slot has moved."""


class UpdateIntake(Struct):
    """Validates and accumulates the inputs to one round of a cluster.

    A trainer may report only its own slot. A member that heads a cluster may report the slots that the tree has
    below it, or had below it earlier in this round. A refused update earns its node a strike, and too many strikes
    exclude the node from the job.
    """

    aggregation: Aggregation = field(name="rules")
    strikes: StrikeCounter = field(name="conduct")
    subtrees: SubtreeIndex = field(name="places")
    running_sum: Ref | None = field(default=None, name="sum")
    member_models: dict[str, tuple[Ref, float]] = field(default_factory=dict, name="kept")
    """The (weights, examples) of each member, if the aggregation rule needs all updates of a round at once."""
    refused_members: tuple[str, ...] = field(default=(), name="refused")
    """The members whose update was refused in this round."""
    disputed_inputs: dict[str, Ready | MemberUpdate] = field(default_factory=dict, name="disputed")
    """The inputs that include slots which another member now has. They are held back until that member has answered."""
    last_underfilled_round: int = field(default=0, name="few")
    """The last round that had too few updates for the aggregation rule."""
    last_dispute: str = field(default="", name="dispute")
    """A description of the last dispute about slots, for the user."""
    lost_trainers: LostTrainers | None = field(default=None, name="eras")
    """In a job that moves examples between nodes, the trainers that the head has declared lost (gone)."""
    observations: dict[int, SlotObservation] | UnsetType = field(default=UNSET, name="showings")
    """The latest response time and update norm of each slot, if the job samples its clients by them."""
    compressed: CompressedHeadChannel | UnsetType = field(default=UNSET, name="coding")
    """The head's state for compressed traffic, if any. This class only holds it, because checkpoints store it here."""

    def open_round(self) -> None:
        self.running_sum = None
        self.member_models = {}
        self.refused_members = ()
        self.disputed_inputs = {}
        self.subtrees.open_round()

    def refusal_reason(
        self,
        name: str,
        message: Ready | MemberUpdate,
        children: Mapping[str, Child],
        answers: Mapping[str, MemberInput],
        missing: Iterable[str],
    ) -> str | None:
        """Check the input of the member `name` against the tree, the live members `children` and the `answers` so far.

        Returns:
            None if the input counts, or the reason if it is refused.
            An empty string if it is held back until one of the `missing` members has answered. `pop_resolved_dispute`
                returns it later.
        """
        child = children.get(name)
        if child is not None and not child.is_head:
            if message.slots.members != (child.slot,):  # `Slots.members` are slot numbers
                return "it includes slots of other nodes"
            if reason := self.strikes.example_count_error(name, message.examples):
                return reason
        elif self.subtrees.has_foreign_slot(name, message.slots):
            return FOREIGN_SLOTS_REASON
        elif not 0 < message.examples <= (max_examples := self.subtrees.max_examples(message.slots)):
            return f"it claims {message.examples} examples, its nodes have {max_examples}"
        elif message.examples_per_slot and len(message.examples_per_slot) != len(message.slots):
            return "its numbers of examples are out of range"
        if any(message.slots & answer.slots for answer in answers.values()):
            return DUPLICATE_SLOT_REASON
        if self._awaits_other_owner(name, message, missing):
            self.disputed_inputs[name] = message
            return ""
        return None

    def record_input(self, message: Ready | MemberUpdate, seconds: float) -> None:
        """Record an input that counts, which arrived `seconds` after the round opened.

        A lower cluster's head reports a response time for each of its slots. The same delay is added to all of them, so
        that the slowest equals `seconds`. In a job that moves examples between nodes, this also records which of other
        nodes' examples (`borrowed_rows`) a trainer has used.
        """
        if self.observations is not UNSET:
            subtree_observations = message.observations or {}
            reported = {
                slot: subtree_observations.get(slot) or SlotObservation.from_metrics(0.0, message.metrics)
                for slot in message.slots
            }
            slowest_s = max((observation.seconds for observation in reported.values()), default=0.0)
            self.observations |= {
                slot: SlotObservation(max(0.0, seconds - slowest_s + observation.seconds), observation.norm)
                for slot, observation in reported.items()
            }
        if self.lost_trainers is not None and len(message.slots) == 1:
            self.lost_trainers.record_update(message.slots.members[0], message.round_number, message.borrowed_rows)

    def observations_for(self, slots: Slots) -> dict[int, SlotObservation] | UnsetType:
        """Return the measurements of these slots, or UNSET if the job collects none."""
        return UNSET if self.observations is UNSET else {slot: self.observations[slot] for slot in slots}

    def is_outdated(self, message: Ready | MemberUpdate) -> bool:
        """Whether a trainer computed this input before the head declared it lost, which starts a new `generation`."""
        return (
            self.lost_trainers is not None
            and len(message.slots) == 1
            and not self.lost_trainers.accepts_update(
                message.slots.members[0], message.generation, message.round_number
            )
        )

    def record_lost_member(self, child: Child, round_number: int, input_counts: bool) -> dict[int, LostTrainer]:
        """Record that a member was lost in this round, and return the lost trainers to announce to the others.

        `input_counts` says whether the member's input is still part of the round.
        """
        if self.lost_trainers is None:
            return {}
        if child.slot >= 0:  # a trainer; a head has the slot -1
            self.lost_trainers.mark_lost(child.slot, round_number, input_counts)
        return dict(self.lost_trainers.lost_by_slot)

    def pop_resolved_dispute(self, missing: Iterable[str]) -> tuple[str, Ready | MemberUpdate] | None:
        """Remove and return a disputed input, with its sender, that no longer waits for another member's answer."""
        missing = tuple(missing)
        for name, message in self.disputed_inputs.items():
            if not self._awaits_other_owner(name, message, missing):
                return name, self.disputed_inputs.pop(name)
        return None

    def _awaits_other_owner(self, name: str, message: Ready | MemberUpdate, missing: Iterable[str]) -> bool:
        """Whether another member, which has one of these slots in the current tree, has yet to answer."""
        silent_members = set(missing) - self.disputed_inputs.keys()
        return not silent_members.isdisjoint(self.subtrees.other_owners(name, message.slots))

    def add_update_op(
        self,
        name: str,
        update: MemberUpdate,
        template: Ref,
        running_sum: Handle,
        tag: Tag,
        excluded_blocks: str,
    ) -> RunOp:
        """Return the op that checks an update, and adds it to the sum unless the aggregation rule keeps each model.

        Args:
            template: A model with the tensor names and shapes that the update must have.
            running_sum: The in-process name under which the sum is stored.
            excluded_blocks: The comma-separated names of the top-level layers that the update leaves out.
        """
        aggregation = self.aggregation
        weighted = (update.weights, update.examples)
        if links := self.compressed:
            links.record_update_ids(name, update, self.subtrees)
            # A rule that keeps each decoded update needs it under a name of its own.
            target = running_sum if aggregation.sums_updates_on_arrival else Handle(f"{running_sum.name}-{name}")
            op, kept_model = decode_update_op(
                aggregation, weighted, template, target, tag, links.base, links.allowed_schemes
            )
        else:
            op = accept_update_op(aggregation, weighted, template, running_sum, tag, excluded_blocks)
            kept_model = None if aggregation.sums_updates_on_arrival else update.weights
        # After a restore in the middle of a round, the sum so far is a Blob, the serialised bytes in the checkpoint.
        if isinstance(self.running_sum, Blob):
            op = replace(op, refs={**op.refs, "sum": self.running_sum})
        if kept_model is None:
            self.running_sum = running_sum
        else:
            self.member_models[name] = (kept_model, float(update.examples))
        return op

    def record_refusal(self, name: str, reason: str) -> bool:
        """Record a refused update, and return whether the member's node is now excluded from the job."""
        self.member_models.pop(name, None)
        self.refused_members = (*self.refused_members, name)
        if reason in DISPUTE_REASONS:
            self.last_dispute = f"{name} was left out of a round: {reason}"
            return False
        return self.strikes.record_refusal(name, reason)

    def merge_op(self, template: Ref, tag: Tag, excluded_blocks: str) -> RunOp:
        """Return the op that merges the round's updates into one model. The arguments are as in `add_update_op`."""
        assert not isinstance(self.running_sum, Blob)
        models = [self.member_models[name] for name in sorted(self.member_models)]
        if self.compressed:
            return merge_decoded_op(self.aggregation, models, template, self.running_sum, tag)
        return merge_updates_op(self.aggregation, models, template, self.running_sum, tag, excluded_blocks)

    def status_note(self) -> str:
        return join_notes(
            "compressed" if self.compressed else "",
            self.strikes.status_note(),
            self.last_dispute,
            too_few_updates_note(self.aggregation, self.last_underfilled_round),
        )
