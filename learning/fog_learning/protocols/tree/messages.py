"""Messages between the head and the members of a cluster that averages, and the section `consensus` of a job file.

vertical: every member sends its update up, the head adds them. d2d: the members report that they are ready, average among
themselves (fog_learning.protocols.tree.consensus_member), and the head pulls the result from one of them, or a disjoint slice from each.
Either way the head knows the slots in the result and counts each once. The head is fog_learning.protocols.tree.head, the other
side fog_learning.protocols.tree.member; `server` and `aggregator` of fog are heads, `trainer` and `aggregator` members.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import CatchUpMessage, ExpiringMessage, Metrics, Peer, Ref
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
from fog_learning.core.evaluation_sums import is_plausible
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import Count, NonNegative, Positive
from fog_learning.protocols.offload.movement.messages import LostTrainer, RowPortions
from fog_learning.protocols.rounds.local_steps import Steps, pacing_metrics
from fog_learning.protocols.rounds.sampling import Gains, SlotObservations
from fog_learning.protocols.rounds.train_metrics import mean_metrics
from fog_learning.protocols.tree.consensus_member import ConsensusShare, ContactTimes, Epoch
from fog_learning.protocols.tree.evaluation import EvaluationMode, EvaluationSums
from fog_learning.protocols.tree.graphs import GraphKind

# -- the section `consensus` ---------------------------------------------------------------


class Consensus(Struct, frozen=True, forbid_unknown_fields=True):
    """Rules by which the members of a cluster average among themselves."""

    graph: GraphKind = "full"
    """Which members exchange values. `full` links every pair, and `ring` links each member to two neighbours. `geometric` places the members at
    random in a unit square and links those within `radius`. `small_world` is a ring lattice with some links rewired at random. `measured` links all
    members that can reach each other."""
    radius: Positive = 0.5
    """For `geometric`, the largest distance between linked members."""
    degree: Annotated[int, Meta(ge=2)] = 4
    """For `small_world`, the number of neighbours of each member before rewiring."""
    rewire: Annotated[float, Meta(ge=0, le=1)] = 0.2
    """For `small_world`, the probability that a link is rewired."""
    turns: Annotated[int, Meta(ge=0, le=100_000)] | Literal["auto"] = 0
    """The number of turns, in each of which every member averages with its neighbours once. With 0, it is the number needed to reach `shrink`,
    computed from the graph's second eigenvalue. With `auto`, each cluster of `fog` adds turns until its measured error is within `tolerance`."""
    shrink: Annotated[float, Meta(gt=0, lt=1)] = 0.01
    """With `turns: 0`, the fraction of the members' initial disagreement that may remain."""
    max_error: NonNegative = 0.0
    """Doubles the number of turns until the measured consensus error is at most this. With 0, the error is only measured and reported."""
    max_turns: Count = 1000
    """The largest number of turns in one consensus."""
    sketch: Annotated[int, Meta(ge=128, multiple_of=8)] = 128
    """The number of values that each member sends so that an upper bound on the consensus error can be estimated. If this is at least the size of the
    model, the error is exact."""
    stall_s: Positive = 30.0
    """After this many seconds of silence from a neighbour, the link to it is reported and dropped, and the consensus restarts. `gossip` waits longer
    if a peer's link is too slow to carry its models in that time."""
    tolerance: Positive | UnsetType = UNSET
    """With `turns: auto`, the error that a cluster may pass on, as a fraction of the length of its mean update. If it is left out, it is 0.4."""

    def ineffective_keys(self) -> Iterator[IneffectiveKeys]:
        if self.graph != "geometric":
            yield IneffectiveKeys(
                "method.consensus", ("radius",), f"only graph: geometric reads it, this is {self.graph}"
            )
        if self.graph != "small_world":
            yield IneffectiveKeys(
                "method.consensus", ("degree", "rewire"), f"only graph: small_world reads it, this is {self.graph}"
            )
        if self.turns == "auto":
            yield IneffectiveKeys(
                "method.consensus", ("shrink",), "turns: auto follows the measured error", "set tolerance"
            )
            return
        yield IneffectiveKeys("method.consensus", ("tolerance",), "only turns: auto reads it")
        if self.turns:
            yield IneffectiveKeys("method.consensus", ("shrink",), "the number of turns is given", "set turns: 0")


# -- messages ------------------------------------------------------------------------------

CONSENSUS_BOUND: Final = "consensus_bound"
"""Number of an aggregate or a round: how far its model is at most from the exact mean of the trainers' updates."""
Lineage = NonNegativeInts
"""(view, incarnation) of every head from the root down to the caller. A head that began anew has a later line: it may ask again for
inputs that an earlier instance got, and answers to the earlier instance do not count for it. A root may add a third number,
which rises when it calls a round again with more clients, or over a new tree."""


class Call(Struct, frozen=True, tag="Call"):
    """Head -> member: work on these weights.

    root: the root's round to which this round belongs; relay: members to which the receiver passes the weights on;
    relayed: such a neighbour brings them to the receiver, so that this message waits for them (Send.defer_s).
    whole: `weights` holds all blocks, otherwise all but those that stay with the trainers for now; base: a whole model with
    these blocks, for a member that lacks them.
    """

    round_number: Round = field(name="number")
    root_round: Round = field(name="root")
    weights: Ref
    head: ShortStr
    lineage: Lineage = field(name="line")
    d2d: bool = False
    relay_to: Names = field(default=(), name="relay")
    is_relayed: bool = field(default=False, name="relayed")
    is_full_model: bool = field(default=True, name="whole")
    base: Ref | None = None
    lost_trainers: Annotated[dict[SlotNumber, LostTrainer], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="lost"
    )
    """With moving rows: members that the head gave up at some time."""
    chosen_slots: Slots | None = field(default=None, name="chosen")
    """To a member that heads a cluster: the slots below it that take part (client sampling); None: all."""
    gains: Gains | UnsetType = UNSET
    """With `participation.by: importance`: of the member's slot, or of those below it."""
    model: ModelDelivery | UnsetType = UNSET
    """Never sent: a member makes such a Call of a CodedClusterCall, and `weights` are this reference model."""
    evaluate: EvaluationMode | UnsetType = UNSET
    steps: Steps | UnsetType = UNSET
    """With `local_steps: auto`."""


class RelayRequest(Struct, frozen=True, tag="Pass"):
    """Head -> member: pass the round's weights on to these neighbours, which joined late or lost the member that should have done so."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    relay_to: Names = field(name="relay")


class RelayedWeights(Struct, frozen=True, tag="Passed"):
    """Member -> neighbour: the bytes of a round's weights. What counts is the head's Call, which names them by their digest."""

    weights: Ref


class RelayMissed(Struct, frozen=True, tag="Unserved"):
    """Member -> head: the Call came without a neighbour's help: the head sent the weights, or the member's node had them."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")


class MissingBlocksRequest(ExpiringMessage, frozen=True, tag="Lacking"):
    """Member -> head: the Call is not whole, and the sender, new or absent from the last whole round, has no own blocks that fit it."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")


class Ready(ExpiringMessage, frozen=True, tag="Ready"):
    """Member -> head (d2d): the sender's input of this round is durable. It also answers a call that only evaluates. counts: as in Contribution."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    examples: NonNegativeInt
    slots: Slots
    metrics: Metrics = field(default_factory=dict, name="numbers")
    examples_per_slot: NonNegativeInts = field(default=(), name="counts")
    generation: NonNegativeInt = field(default=0, name="era")
    """With moving rows, as in Contribution: era of the sender, and rows of others in its input."""
    borrowed_rows: RowPortions = field(default=(), name="used")
    observations: SlotObservations | UnsetType = field(default=UNSET, name="showings")
    evaluation: EvaluationSums | UnsetType = UNSET
    contacts: ContactTimes | UnsetType = UNSET
    """If the sender moves."""


class MemberUpdate(ExpiringMessage, frozen=True, tag="Update"):
    """Member -> head: vertical: the sender's update; d2d (`epoch` not empty): slice `part` of `of` of the cluster's result.

    counts: examples of each slot, in their order, if there are in-block rounds (which may hold different slots).
    """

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
    generation: NonNegativeInt = field(default=0, name="era")
    borrowed_rows: RowPortions = field(default=(), name="used")
    observations: SlotObservations | UnsetType = field(default=UNSET, name="showings")
    """From a member that heads a cluster, if the rule of `participation` listens."""
    update_ids: Annotated[dict[ShortStr, UpdateId], Meta(max_length=MAX_FLEET_ITEMS)] | UnsetType = field(
        default=UNSET, name="stamps"
    )
    """In a compressed cluster, where `weights` is a coded change: of the sender and of those in its aggregate, by `sender_key`."""
    evaluation: EvaluationSums | UnsetType = UNSET
    """Of the call's weights, if the call asks for it."""


class NoUpdate(Struct, frozen=True, tag="Trouble"):
    """Member -> head: the sender has no input in this round. why: the reason, for a person. empty: the sender's own cluster has no members
    now; if one joins, an input may still follow."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    reason: Text = field(name="why")
    is_empty: bool = field(default=False, name="empty")


class StartConsensus(Struct, frozen=True, tag="Links"):
    """Head -> member: average with these neighbours (task -> weight) in a new epoch, from the inputs. most: examples of the largest."""

    epoch: Epoch
    iterations: Round = field(name="turns")
    link_weights: Annotated[dict[ShortStr, Finite], Meta(max_length=MAX_FLEET_ITEMS)] = field(name="links")
    max_examples: NonNegativeFloat = field(name="most")


class ConsensusDone(Struct, frozen=True, tag="Settled"):
    """Member -> head: the sender's turns are done."""

    epoch: Epoch
    iteration: Round = field(name="turn")
    mass: AnyFloat
    sketch: Ref
    is_exact: bool = field(default=False, name="exact")


class ExtendConsensus(Struct, frozen=True, tag="More"):
    """Head -> member: the error is too large; go on until `turns` turns are done."""

    epoch: Epoch
    iterations: Round = field(name="turns")


class ResultRequest(Struct, frozen=True, tag="Pull"):
    """Head -> member: request for slice `part` of `of` of the member's estimate."""

    epoch: Epoch
    slice_index: NonNegativeInt = field(default=0, name="part")
    slice_count: NonNegativeInt = field(default=1, name="of")


class ConsensusStalled(Struct, frozen=True, tag="Stuck"):
    """Member -> head: these neighbours are silent for too long."""

    epoch: Epoch
    missing: Names


HeadBoundMessage = (
    MissingBlocksRequest | RelayMissed | Ready | MemberUpdate | NoUpdate | ConsensusDone | ConsensusStalled
)

# -- members and inputs at the head --------------------------------------------------------


class Child(Struct, frozen=True):
    """A live member. link: of its node, as in Peer. heads: it has no data itself, but a cluster of its own."""

    site: str
    link: NodeLink = NodeLink()
    is_head: bool = field(default=False, name="heads")
    slot: int = -1
    """-1: it heads a cluster."""

    @classmethod
    def from_peer(cls, peer: Peer) -> Child:
        return cls(peer.site, peer.link, peer.slot < 0, peer.slot)


class MemberInput(Struct):
    """A member's input of the round, without its weights."""

    slots: Slots
    examples: int
    metrics: Metrics = field(name="numbers")
    examples_per_slot: tuple[int, ...] = field(default=(), name="counts")
    evaluation: EvaluationSums | UnsetType = UNSET

    def examples_by_slot(self) -> dict[int, int]:
        """Examples of each slot; {} if they are unknown."""
        examples_per_slot = self.examples_per_slot or ((self.examples,) if len(self.slots) == 1 else ())
        return dict(zip(self.slots, examples_per_slot, strict=True)) if examples_per_slot else {}


def consensus_bound_of(metrics: Metrics) -> float:
    """Return the BOUND of another task's numbers. A head of an earlier release sends only its error."""
    return next(
        (metrics[name] for name in (CONSENSUS_BOUND, "consensus_error") if is_plausible(metrics.get(name), 0.0)), 0.0
    )


class ClusterResult(Struct, frozen=True):
    """Result of a round. members: number of inputs in it."""

    weights: Ref
    examples: int
    slots: Slots
    member_count: int = field(name="members")
    metrics: Metrics = field(name="numbers")
    examples_by_slot: dict[int, int] = field(default={}, name="counts")
    """Examples by slot, as far as they are known."""
    member_models: tuple[tuple[Ref, MemberInput], ...] | UnsetType = field(default=UNSET, name="each")
    """If the rule keeps them: the members' models, in the order of their slots."""

    @classmethod
    def from_inputs(
        cls, weights: Ref, inputs: Sequence[MemberInput], error: float | None, bound: float = 0.0
    ) -> ClusterResult:
        """The result from these inputs. error: consensus error of their average; None if the members did not average among themselves.

        bound: on the distance of `weights` from the mean of the inputs. By the triangle inequality, the inputs' own bounds add to it by their weights.
        """
        examples = sum(each.examples for each in inputs)
        metrics = mean_metrics((each.examples, each.metrics) for each in inputs)
        errors = [
            each
            for member_input in inputs
            if (each := member_input.metrics.get("consensus_error")) is not None and is_plausible(each, 0.0)
        ]
        if error is not None or errors:
            metrics["consensus_error"] = max([*errors, *([] if error is None else [error])])
            metrics[CONSENSUS_BOUND] = (
                bound + sum(each.examples * consensus_bound_of(each.metrics) for each in inputs) / examples
            )
        metrics |= pacing_metrics((each.examples, each.metrics) for each in inputs)
        examples_by_slot = {slot: n for each in inputs for slot, n in each.examples_by_slot().items()}
        return cls(
            weights,
            examples,
            Slots.of(*(slot for each in inputs for slot in each.slots)),
            len(inputs),
            metrics,
            examples_by_slot,
        )


class CodedClusterCall(Struct, frozen=True, tag="LeanCall", omit_defaults=True):
    """Head -> member: as Call, with the way to the root's reference model in place of weights. An older one is only noted."""

    round_number: Round = field(name="number")
    lineage: Lineage = field(name="line")
    model: ModelDelivery
    receipts: Annotated[dict[ShortStr, Receipt], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """The root's, for the member and the senders below it."""
    chosen_slots: Slots | None = field(default=None, name="chosen")
    gains: Gains | UnsetType = UNSET
    rejoined: bool = field(default=False, name="again")
    """One of the two tasks has joined anew, so that the member's last question may stay without an answer."""
    evaluate: EvaluationMode | UnsetType = UNSET
    up_scheme: Scheme | None = field(default=None, name="up")
    """With `up: auto`: the codec that the root has chosen for the member and all below it."""
    steps: Steps | UnsetType = UNSET


class ModelCatchUpRequest(Struct, frozen=True, tag="Lagging"):
    """Member -> head: the changes of a call do not begin at the sender's model. Each gets a ModelCatchUpReply."""

    held_digest: NonNegativeInt = field(name="holds")
    """Digest of that model; 0: none."""


class ModelCatchUpReply(CatchUpMessage, frozen=True, tag="ModelWay"):
    """Head -> member: from the member's model to that of the head's newest call. A later call does not cancel this message."""

    model: ModelDelivery

    @property
    def is_catch_up(self) -> bool:
        return self.model.full_model is not None


MESSAGES: Final = (
    *(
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
    ),
    *(CodedClusterCall, ModelCatchUpRequest, ModelCatchUpReply),
)
