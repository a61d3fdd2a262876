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

from fog_common.runtime.machine import Catching, Fading, Numbers, Peer, Ref
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import MANY, Amount, AnyFloat, Finite, Names, Round, SlotNumber, Text, Whole, Wholes, Word
from fog_learning.compression.messages import Delivery, Receipt, Stamp
from fog_learning.core.evaluation_sums import credible
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.ineffective_keys import Idle
from fog_learning.job.sections import Count, NotNegative, Positive
from fog_learning.protocols.offload.movement.messages import Lost, Portions
from fog_learning.protocols.rounds.local_steps import Steps, pace_numbers
from fog_learning.protocols.rounds.sampling import Gains, Showings
from fog_learning.protocols.rounds.train_metrics import mean_metrics
from fog_learning.protocols.tree.consensus_member import ContactTimes, Epoch, Share
from fog_learning.protocols.tree.evaluation import Evaluate, EvaluationSums
from fog_learning.protocols.tree.graphs import Kind

# -- the section `consensus` ---------------------------------------------------------------


class Consensus(Struct, frozen=True, forbid_unknown_fields=True):
    """Rules by which the members of a cluster average among themselves."""

    graph: Kind = "full"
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
    max_error: NotNegative = 0.0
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

    def idle(self) -> Iterator[Idle]:
        if self.graph != "geometric":
            yield Idle("method.consensus", ("radius",), f"only graph: geometric reads it, this is {self.graph}")
        if self.graph != "small_world":
            yield Idle("method.consensus", ("degree", "rewire"), f"only graph: small_world reads it, this is {self.graph}")
        if self.turns == "auto":
            yield Idle("method.consensus", ("shrink",), "turns: auto follows the measured error", "set tolerance")
            return
        yield Idle("method.consensus", ("tolerance",), "only turns: auto reads it")
        if self.turns:
            yield Idle("method.consensus", ("shrink",), "the number of turns is given", "set turns: 0")


# -- messages ------------------------------------------------------------------------------

BOUND: Final = "consensus_bound"
"""Number of an aggregate or a round: how far its model is at most from the exact mean of the trainers' updates."""
Line = Wholes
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

    number: Round
    root: Round
    weights: Ref
    head: Word
    line: Line
    d2d: bool = False
    relay: Names = ()
    relayed: bool = False
    whole: bool = True
    base: Ref | None = None
    lost: Annotated[dict[SlotNumber, Lost], Meta(max_length=MANY)] = {}
    """With moving rows: members that the head gave up at some time."""
    chosen: Slots | None = None
    """To a member that heads a cluster: the slots below it that take part (client sampling); None: all."""
    gains: Gains | UnsetType = UNSET
    """With `participation.by: importance`: of the member's slot, or of those below it."""
    model: Delivery | UnsetType = UNSET
    """Never sent: a member makes such a Call of a LeanCall, and `weights` are this reference model."""
    evaluate: Evaluate | UnsetType = UNSET
    steps: Steps | UnsetType = UNSET
    """With `local_steps: auto`."""


class PassOn(Struct, frozen=True, tag="Pass"):
    """Head -> member: pass the round's weights on to these neighbours, which joined late or lost the member that should have done so."""

    number: Round
    line: Line
    relay: Names


class Passed(Struct, frozen=True, tag="Passed"):
    """Member -> neighbour: the bytes of a round's weights. What counts is the head's Call, which names them by their digest."""

    weights: Ref


class Unserved(Struct, frozen=True, tag="Unserved"):
    """Member -> head: the Call came without a neighbour's help: the head sent the weights, or the member's node had them."""

    number: Round
    line: Line


class Lacking(Fading, frozen=True, tag="Lacking"):
    """Member -> head: the Call is not whole, and the sender, new or absent from the last whole round, has no own blocks that fit it."""

    number: Round
    line: Line


class Ready(Fading, frozen=True, tag="Ready"):
    """Member -> head (d2d): the sender's input of this round is durable. It also answers a call that only evaluates. counts: as in Contribution."""

    number: Round
    line: Line
    examples: Whole
    slots: Slots
    numbers: Numbers = field(default_factory=dict)
    counts: Wholes = ()
    era: Whole = 0
    """With moving rows, as in Contribution: era of the sender, and rows of others in its input."""
    used: Portions = ()
    showings: Showings | UnsetType = UNSET
    evaluation: EvaluationSums | UnsetType = UNSET
    contacts: ContactTimes | UnsetType = UNSET
    """If the sender moves."""


class Contribution(Fading, frozen=True, tag="Update"):
    """Member -> head: vertical: the sender's update; d2d (`epoch` not empty): slice `part` of `of` of the cluster's result.

    counts: examples of each slot, in their order, if there are in-block rounds (which may hold different slots).
    """

    number: Round
    line: Line
    weights: Ref
    examples: Whole
    slots: Slots
    numbers: Numbers = field(default_factory=dict)
    epoch: Epoch = ()
    part: Whole = 0
    of: Whole = 1
    counts: Wholes = ()
    era: Whole = 0
    used: Portions = ()
    showings: Showings | UnsetType = UNSET
    """From a member that heads a cluster, if the rule of `participation` listens."""
    stamps: Annotated[dict[Word, Stamp], Meta(max_length=MANY)] | UnsetType = UNSET
    """In a compressed cluster, where `weights` is a coded change: of the sender and of those in its aggregate, by `sender_key`."""
    evaluation: EvaluationSums | UnsetType = UNSET
    """Of the call's weights, if the call asks for it."""


class NoContribution(Struct, frozen=True, tag="Trouble"):
    """Member -> head: the sender has no input in this round. why: the reason, for a person. empty: the sender's own cluster has no members
    now; if one joins, an input may still follow."""

    number: Round
    line: Line
    why: Text
    empty: bool = False


class Neighbours(Struct, frozen=True, tag="Links"):
    """Head -> member: average with these neighbours (task -> weight) in a new epoch, from the inputs. most: examples of the largest."""

    epoch: Epoch
    turns: Round
    links: Annotated[dict[Word, Finite], Meta(max_length=MANY)]
    most: Amount


class Settled(Struct, frozen=True, tag="Settled"):
    """Member -> head: the sender's turns are done."""

    epoch: Epoch
    turn: Round
    mass: AnyFloat
    sketch: Ref
    exact: bool = False


class More(Struct, frozen=True, tag="More"):
    """Head -> member: the error is too large; go on until `turns` turns are done."""

    epoch: Epoch
    turns: Round


class Pull(Struct, frozen=True, tag="Pull"):
    """Head -> member: request for slice `part` of `of` of the member's estimate."""

    epoch: Epoch
    part: Whole = 0
    of: Whole = 1


class Stuck(Struct, frozen=True, tag="Stuck"):
    """Member -> head: these neighbours are silent for too long."""

    epoch: Epoch
    missing: Names


Said = Lacking | Unserved | Ready | Contribution | NoContribution | Settled | Stuck

# -- members and inputs at the head --------------------------------------------------------


class Child(Struct, frozen=True):
    """A live member. link: of its node, as in Peer. heads: it has no data itself, but a cluster of its own."""

    site: str
    link: NodeLink = NodeLink()
    heads: bool = False
    slot: int = -1
    """-1: it heads a cluster."""

    @classmethod
    def of(cls, peer: Peer) -> Child:
        return cls(peer.site, peer.link, peer.slot < 0, peer.slot)


class Input(Struct):
    """A member's input of the round, without its weights."""

    slots: Slots
    examples: int
    numbers: Numbers
    counts: tuple[int, ...] = ()
    evaluation: EvaluationSums | UnsetType = UNSET

    def by_slot(self) -> dict[int, int]:
        """Examples of each slot; {} if they are unknown."""
        counts = self.counts or ((self.examples,) if len(self.slots) == 1 else ())
        return dict(zip(self.slots, counts, strict=True)) if counts else {}


def bound_of(numbers: Numbers) -> float:
    """Return the BOUND of another task's numbers. A head of an earlier release sends only its error."""
    return next((numbers[name] for name in (BOUND, "consensus_error") if credible(numbers.get(name), 0.0)), 0.0)


class Agreed(Struct, frozen=True):
    """Result of a round. members: number of inputs in it."""

    weights: Ref
    examples: int
    slots: Slots
    members: int
    numbers: Numbers
    counts: dict[int, int] = {}
    """Examples by slot, as far as they are known."""
    each: tuple[tuple[Ref, Input], ...] | UnsetType = UNSET
    """If the rule keeps them: the members' models, in the order of their slots."""

    @classmethod
    def of(cls, weights: Ref, inputs: Sequence[Input], error: float | None, bound: float = 0.0) -> Agreed:
        """The result from these inputs. error: consensus error of their average; None if the members did not average among themselves.

        bound: on the distance of `weights` from the mean of the inputs. By the triangle inequality, the inputs' own bounds add to it by their weights.
        """
        examples = sum(each.examples for each in inputs)
        numbers = mean_metrics((each.examples, each.numbers) for each in inputs)
        errors = [each for one in inputs if (each := one.numbers.get("consensus_error")) is not None and credible(each, 0.0)]
        if error is not None or errors:
            numbers["consensus_error"] = max([*errors, *([] if error is None else [error])])
            numbers[BOUND] = bound + sum(each.examples * bound_of(each.numbers) for each in inputs) / examples
        numbers |= pace_numbers((each.examples, each.numbers) for each in inputs)
        counts = {slot: n for each in inputs for slot, n in each.by_slot().items()}
        return cls(weights, examples, Slots.of(*(slot for each in inputs for slot in each.slots)), len(inputs), numbers, counts)


class LeanCall(Struct, frozen=True, tag="LeanCall", omit_defaults=True):
    """Head -> member: as Call, with the way to the root's reference model in place of weights. An older one is only noted."""

    number: Round
    line: Line
    model: Delivery
    receipts: Annotated[dict[Word, Receipt], Meta(max_length=MANY)] = {}
    """The root's, for the member and the senders below it."""
    chosen: Slots | None = None
    gains: Gains | UnsetType = UNSET
    again: bool = False
    """One of the two tasks has joined anew, so that the member's last question may stay without an answer."""
    evaluate: Evaluate | UnsetType = UNSET
    up: Scheme | None = None
    """With `up: auto`: the codec that the root has chosen for the member and all below it."""
    steps: Steps | UnsetType = UNSET


class Lagging(Struct, frozen=True, tag="Lagging"):
    """Member -> head: the changes of a call do not begin at the sender's model. Each gets a ModelWay."""

    holds: Whole
    """Digest of that model; 0: none."""


class ModelWay(Catching, frozen=True, tag="ModelWay"):
    """Head -> member: from the member's model to that of the head's newest call. A later call does not cancel this message."""

    model: Delivery

    @property
    def catches_up(self) -> bool:
        return self.model.whole is not None


MESSAGES: Final = (
    *(Call, Lacking, PassOn, Passed, Unserved, Ready, Contribution, NoContribution, Neighbours, Settled, More, Pull, Stuck, Share),
    *(LeanCall, Lagging, ModelWay),
)
