"""The messages between the head and the members of a cluster.

The head starts a round by sending each member a `Call`. A member's *input* is what it contributes to that round: its
trained weights, or the mean of its own cluster. The cluster averages the inputs in one of two modes:

- In `vertical` mode, every member sends its update to the head, which averages them.
- In `d2d` (device-to-device) mode, the members report that they are ready and average among themselves
  by average consensus. Each attempt at it, with fixed members and links, is an *epoch*. The head then fetches the
  result from one of them, or a different slice of it from each.

In both modes the head knows which slots are in the result, and counts each once. An `ExpiringMessage` may be dropped
from the sender's queue once there are newer ones of its type.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import CatchUpMessage, ExpiringMessage, Metrics, Peer, Ref, Send
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    AnyFloat,
    Finite,
    Names,
    NonNegativeFloat,
    NonNegativeInt,
    NonNegativeInts,
    Round,
    ShortStr,
    SlotNumber,
    Text,
)
from fog_learning.compression.messages import ModelDelivery, Receipt, UpdateId
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.consensus.member import ConsensusShare, ContactTimes, Epoch
from fog_learning.protocols.offload.movement.messages import LostTrainer, RowPortions
from fog_learning.protocols.rounds.local_steps import Steps, pacing_metrics
from fog_learning.protocols.rounds.sampling import Gains, SlotObservations
from fog_learning.protocols.rounds.train_metrics import mean_metrics
from fog_learning.protocols.tree.evaluation import EvaluationMode, EvaluationSums

# -- messages ------------------------------------------------------------------------------

CONSENSUS_BOUND: Final = "consensus_bound"
"""The metric that bounds the distance of an aggregated model from the exact mean of the trainers' updates."""
Lineage = NonNegativeInts
"""The (view, incarnation) of every head on the path from the root to the sender of a call, as one flat tuple.

An incarnation rises when a task's process restarts. A restarted head therefore has a greater lineage. It may ask again
for inputs that its earlier instance received, and it ignores answers to that instance. A root may append a third
number, which rises when it repeats a round with more trainers or over a new tree.
"""


class Call(Struct, frozen=True, tag="Call"):
    """Head -> member: start a round from these weights."""

    round_number: Round = field(name="number")
    root_round: Round = field(name="root")
    """The round of the root that this cluster's round is part of."""
    weights: Ref
    head: ShortStr
    lineage: Lineage = field(name="line")
    d2d: bool = False
    relay_to: Names = field(default=(), name="relay")
    """The members to which the receiver must forward the weights."""
    is_relayed: bool = field(default=False, name="relayed")
    """Whether a neighbour forwards the weights to the receiver. The head then holds back its own copy for a while, and
    this message is delivered once the weights have arrived from either.
    """
    is_full_model: bool = field(default=True, name="whole")
    """Whether `weights` holds all blocks, or lacks those that stay on the trainers in this round."""
    base: Ref | None = None
    """A full model, for a member that lacks the blocks that `weights` leaves out."""
    lost_trainers: Annotated[dict[SlotNumber, LostTrainer], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="lost"
    )
    """In a job that moves examples between nodes, the members that the head has declared lost at some time."""
    chosen_slots: Slots | None = field(default=None, name="chosen")
    """For a member that heads a cluster, the sampled slots below it. None means that all of them take part."""
    gains: Gains | UnsetType = UNSET
    """With `participation.by: importance`, the factors that scale the updates of the member's slot or those below it.
    """
    model: ModelDelivery | UnsetType = UNSET
    """With compression, identifies the reference model (the one that all nodes rebuild) that `weights` holds.

    It is never sent, but set when a member unpacks a CodedClusterCall.
    """
    evaluate: EvaluationMode | UnsetType = UNSET
    """Asks the trainers to evaluate `weights`, either before they train (`first`) or instead of training (`only`)."""
    steps: Steps | UnsetType = UNSET
    """With `local_steps: auto`, the number of optimiser steps that the root has chosen."""

    def decline(self, reason: str, is_empty: bool = False) -> Send:
        """Return the answer that the member has no input. It makes an earlier, undelivered NoUpdate obsolete."""
        return Send(self.head, NoUpdate(self.round_number, self.lineage, reason, is_empty), latest=True)


class RelayRequest(Struct, frozen=True, tag="Pass"):
    """Head -> member: forward the round's weights to these neighbours, which joined late or lost their relay."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    relay_to: Names = field(name="relay")


class RelayedWeights(Struct, frozen=True, tag="Passed"):
    """Member -> neighbour: a round's weights. They are used only once the head's Call names them by their digest."""

    weights: Ref


class RelayMissed(Struct, frozen=True, tag="Unserved"):
    """Member -> head: no neighbour delivered the weights. They came from the head, or were already on the node."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")


class MissingBlocksRequest(ExpiringMessage, frozen=True, tag="Lacking"):
    """Member -> head: send a full model, because the Call leaves out blocks that the sender does not have.

    This happens if the sender is new, or missed the last round that averaged all blocks.
    """

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")


class Ready(ExpiringMessage, frozen=True, tag="Ready"):
    """Member -> head: the sender's input is durable, and stays on its node until the head asks for it.

    This answers a call in `d2d` mode, with secure aggregation, or in a round that only evaluates. The fields that it
    shares with MemberUpdate mean the same.
    """

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    examples: NonNegativeInt
    slots: Slots
    metrics: Metrics = field(default_factory=dict, name="numbers")
    examples_per_slot: NonNegativeInts = field(default=(), name="counts")
    generation: NonNegativeInt = field(default=0, name="era")
    borrowed_rows: RowPortions = field(default=(), name="used")
    observations: SlotObservations | UnsetType = field(default=UNSET, name="showings")
    evaluation: EvaluationSums | UnsetType = UNSET
    contacts: ContactTimes | UnsetType = UNSET
    """If the sender is mobile, the tasks that are in its range."""


class MemberUpdate(ExpiringMessage, frozen=True, tag="Update"):
    """Member -> head: the sender's update or, if `epoch` is set, one slice of the result of a consensus."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    weights: Ref
    examples: NonNegativeInt
    slots: Slots
    metrics: Metrics = field(default_factory=dict, name="numbers")
    epoch: Epoch = ()
    slice_index: NonNegativeInt = field(default=0, name="part")
    slice_count: NonNegativeInt = field(default=1, name="of")
    examples_per_slot: NonNegativeInts = field(default=(), name="counts")
    """The examples of each of `slots`, in order. It is set if a head runs several rounds with its own members for one
    call, because those may cover different slots.
    """
    generation: NonNegativeInt = field(default=0, name="era")
    """In a job that moves examples, how often the head had declared the sender lost. It exposes an outdated input."""
    borrowed_rows: RowPortions = field(default=(), name="used")
    """In a job that moves examples, the rows of other nodes that the sender has trained on."""
    observations: SlotObservations | UnsetType = field(default=UNSET, name="showings")
    """The response time and update norm of each slot below the sender, if the job samples its trainers by them."""
    update_ids: Annotated[dict[ShortStr, UpdateId], Meta(max_length=MAX_FLEET_ITEMS)] | UnsetType = field(
        default=UNSET, name="stamps"
    )
    """In a compressed cluster, the ids of the sender's update and of all updates in it, by slot or head.

    `weights` is then an encoded change of the model.
    """
    evaluation: EvaluationSums | UnsetType = UNSET
    """The evaluation of the call's weights, if the call asked for one."""


class NoUpdate(Struct, frozen=True, tag="Trouble"):
    """Member -> head: the sender has no input for this round, for a `reason` that is shown to the user.

    `is_empty` means that nothing has failed, but the sender has nothing to contribute, for example because its own
    cluster has no members. If one joins, an input may still follow.
    """

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    reason: Text = field(name="why")
    is_empty: bool = field(default=False, name="empty")


class StartConsensus(Struct, frozen=True, tag="Links"):
    """Head -> member: start a new consensus epoch from your input.

    `link_weights` maps each neighbour to its mixing weight, and `max_examples` is the largest example count of any
    member. An iteration is what the job file calls a turn: every member averages with its neighbours once.
    """

    epoch: Epoch
    iterations: Round = field(name="turns")
    link_weights: Annotated[dict[ShortStr, Finite], Meta(max_length=MAX_FLEET_ITEMS)] = field(name="links")
    max_examples: NonNegativeFloat = field(name="most")


class ConsensusDone(Struct, frozen=True, tag="Settled"):
    """Member -> head: the sender has done all iterations.

    Its estimate of the mean is its value divided by `mass`, the total weight of the inputs mixed into that value.
    `sketch`, a short random projection of the value, lets the head measure the error. With `is_exact`, it is the value
    itself.
    """

    epoch: Epoch
    iteration: Round = field(name="turn")
    mass: AnyFloat
    sketch: Ref
    is_exact: bool = field(default=False, name="exact")


class ExtendConsensus(Struct, frozen=True, tag="More"):
    """Head -> member: the error is too large, so continue until `iterations` iterations are done in total."""

    epoch: Epoch
    iterations: Round = field(name="turns")


class ResultRequest(Struct, frozen=True, tag="Pull"):
    """Head -> member: send slice `slice_index` of `slice_count` of your estimate of the mean."""

    epoch: Epoch
    slice_index: NonNegativeInt = field(default=0, name="part")
    slice_count: NonNegativeInt = field(default=1, name="of")


class ConsensusStalled(Struct, frozen=True, tag="Stuck"):
    """Member -> head: these neighbours have been silent for too long."""

    epoch: Epoch
    missing: Names


HeadBoundMessage = (
    MissingBlocksRequest | RelayMissed | Ready | MemberUpdate | NoUpdate | ConsensusDone | ConsensusStalled
)

# -- members and inputs at the head --------------------------------------------------------


class Child(Struct, frozen=True):
    """A live member, as its head sees it. A member with `is_head` has no data, but leads a cluster of its own."""

    site: str
    link: NodeLink = NodeLink()
    is_head: bool = field(default=False, name="heads")
    slot: int = -1
    """The member's slot, or -1 if it heads a cluster."""

    @classmethod
    def from_peer(cls, peer: Peer) -> Child:
        return cls(peer.site, peer.link, is_head=peer.slot < 0, slot=peer.slot)


class MemberInput(Struct):
    """What a head records about a member's input to a round, apart from the weights."""

    slots: Slots
    examples: int
    metrics: Metrics = field(name="numbers")
    examples_per_slot: tuple[int, ...] = field(default=(), name="counts")
    evaluation: EvaluationSums | UnsetType = UNSET

    def examples_by_slot(self) -> dict[int, int]:
        """Return the number of examples of each slot, or an empty dict if they are unknown."""
        if self.examples_per_slot:
            return dict(zip(self.slots, self.examples_per_slot, strict=True))
        if len(self.slots) == 1:
            return dict.fromkeys(self.slots, self.examples)
        return {}


def consensus_bound_of(metrics: Metrics) -> float:
    """Return the consensus bound in another task's metrics, or 0 if they have no valid one."""
    return metrics[CONSENSUS_BOUND] if is_number_in_range(metrics.get(CONSENSUS_BOUND), 0.0) else 0.0


class ClusterResult(Struct, frozen=True):
    """The result of one round of a cluster, averaged from `member_count` inputs."""

    weights: Ref
    examples: int
    slots: Slots
    member_count: int = field(name="members")
    metrics: Metrics = field(name="numbers")
    examples_by_slot: dict[int, int] = field(default={}, name="counts")
    """The number of examples of each slot, where it is known."""
    member_models: tuple[tuple[Ref, MemberInput], ...] | UnsetType = field(default=UNSET, name="each")
    """The members' models in the order of their slots, if the aggregation rule keeps them."""

    @classmethod
    def from_inputs(
        cls, weights: Ref, inputs: Sequence[MemberInput], error: float | None, bound: float = 0.0
    ) -> ClusterResult:
        """Build a round's result from its averaged weights and the inputs behind them.

        Args:
            weights: The average of the inputs.
            inputs: The inputs that were counted.
            error: The consensus error, or None if the members did not average among themselves.
            bound: A bound on the distance of `weights` from the mean of the inputs. By the triangle inequality, the
                weighted mean of the inputs' own bounds is added to it.
        """
        examples = sum(member.examples for member in inputs)
        metrics = mean_metrics((member.examples, member.metrics) for member in inputs)
        reported_errors = (member.metrics.get("consensus_error") for member in inputs)
        errors = [
            reported for reported in reported_errors if reported is not None and is_number_in_range(reported, 0.0)
        ]
        if error is not None:
            errors.append(error)
        if errors:
            metrics["consensus_error"] = max(errors)
            weighted_bounds = sum(member.examples * consensus_bound_of(member.metrics) for member in inputs)
            metrics[CONSENSUS_BOUND] = bound + weighted_bounds / examples
        # Add the longest training time and the mean initial loss, which `local_steps: auto` needs.
        metrics |= pacing_metrics((member.examples, member.metrics) for member in inputs)
        examples_by_slot = {slot: count for member in inputs for slot, count in member.examples_by_slot().items()}
        slots = Slots.of(*(slot for member in inputs for slot in member.slots))
        return cls(weights, examples, slots, len(inputs), metrics, examples_by_slot)


class CodedClusterCall(Struct, frozen=True, tag="LeanCall", omit_defaults=True):
    """Head -> member: a Call in a cluster that compresses its traffic.

    In place of weights it carries the changes that lead to the root's reference model. From an outdated call, a member
    only stores those changes.
    """

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    model: ModelDelivery
    receipts: Annotated[dict[ShortStr, Receipt], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """The root's receipts, which say whose updates were counted, for the member and the senders below it."""
    chosen_slots: Slots | None = field(default=None, name="chosen")
    gains: Gains | UnsetType = UNSET
    rejoined: bool = field(default=False, name="again")
    """Whether one of the two tasks has restarted, so that the member's last catch-up request may never be answered."""
    evaluate: EvaluationMode | UnsetType = UNSET
    up_scheme: Scheme | None = field(default=None, name="up")
    """With `up: auto`, the codec for updates that the root has chosen for the member and all tasks below it."""
    steps: Steps | UnsetType = UNSET


class ModelCatchUpRequest(Struct, frozen=True, tag="Lagging"):
    """Member -> head: the changes in a call do not start from the sender's model. Each request gets a reply."""

    held_digest: NonNegativeInt = field(name="holds")
    """The digest of the sender's model, or 0 if it has none."""


class ModelCatchUpReply(CatchUpMessage, frozen=True, tag="ModelWay"):
    """Head -> member: what the member needs to reach the model of the newest call. Later calls do not cancel it.

    If it brings a full model, its bytes are counted separately, as catch-up traffic.
    """

    model: ModelDelivery

    @property
    def is_catch_up(self) -> bool:
        return self.model.full_model is not None


MESSAGES: Final = (
    Call,
    MissingBlocksRequest,
    RelayRequest,
    RelayedWeights,
    RelayMissed,
    Ready,
    MemberUpdate,
    NoUpdate,
    StartConsensus,
    ConsensusDone,
    ExtendConsensus,
    ResultRequest,
    ConsensusStalled,
    ConsensusShare,
    CodedClusterCall,
    ModelCatchUpRequest,
    ModelCatchUpReply,
)
