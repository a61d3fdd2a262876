"""The plan of gossip and the messages between its peers and its observer."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.runtime.machine import Fading, Numbers, Ref
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MANY, Amount, Names, Round, Text, Whole, Word
from fog_learning.job.sections import Count, Fraction, NotNegative
from fog_learning.protocols.tree.consensus_member import ContactTimes, Epoch
from fog_learning.protocols.tree.messages import Consensus

SKETCHES: Final = 32
"""Newest reports that a peer's spool keeps with their sketches."""


class Plan(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    local_steps: Count = 10
    """The number of optimiser steps between exchanges."""
    prox_mu: NotNegative = 0.0
    """The weight of FedProx's proximal term in the local loss. 0 turns it off."""
    consensus: Consensus = Consensus(graph="ring", turns=1)
    """The `graph` that links the peers within each site, and the number of `turns` in an exchange. One turn gives decentralised SGD. Neighbouring
    sites are linked by one pair of peers. This method does not accept `shrink`, `max_error` or `max_turns`."""
    tracking: bool = False
    """Turns on gradient tracking (K-GT, Liu et al. 2023). Each peer corrects its gradients by how they differ from its neighbours', which removes the
    bias from unequal data. It doubles the bytes of an exchange, and needs plain SGD."""
    sketch_every: Annotated[int, Meta(ge=1)] = 1
    """The number of rounds between measurements of the distance between the peers' models."""
    consensus_step: Fraction | None = None
    """With `compression`, how far a peer moves in one turn towards the compressed copies of its neighbours' models. Too large a step diverges. If it
    is left out, it is twice the fraction of `topk` or `ternary` but at most 0.5, 0.5 for `quantize` with 1 or 2 bits, and otherwise 1. With
    `lowrank`, you must set it."""
    wait_s: Annotated[float, Meta(gt=0, le=86_400)] = 300.0
    """How many seconds the observer waits for an online peer's last model, or for its part of a federated evaluation, before it goes on without it.
    Four models travel at a time, so raise it if those take longer on your slowest link."""


# -- messages ------------------------------------------------------------------------------

Instance = tuple[Word, Whole, Whole]
"""(task, view in which it was placed, incarnation) of a peer."""
Cut = tuple[Instance, Instance]
"""The two ends of a dead link, in order. A cut holds as long as both instances live."""


class Here(Struct, frozen=True, tag="Here", omit_defaults=True):
    """Peer -> all peers, when the crew has changed. next: the sender's next round; new: the sender has never trained."""

    crew: Whole
    next: Round
    new: bool
    meeting: Whole = 0
    """Number of the meeting; all peers follow the highest. A second one of the same crew: a peer was wrongly declared dead, and only its
    neighbours learned of it."""
    cuts: Annotated[tuple[Cut, ...], Meta(max_length=MANY)] = ()
    """Links that the sender leaves out."""
    examples: Whole = 1
    """n of the sender: all peers derive the same weights from those of all."""
    first: Whole = 0
    """With compression: digest of the sender's model while that is its first one; otherwise 0."""


class InRange(Struct, frozen=True, tag="InRange"):
    """Peer that moves -> all peers, before each exchange, so that all derive the same graph. share_s: the sender's time for one share."""

    epoch: Epoch
    contacts: ContactTimes
    share_s: Amount = 0.0


class Silent(Struct, frozen=True, tag="Silent"):
    """Peer -> all peers: the neighbours in `missing` are silent for too long. A neighbour that has sent its share long ago declares the link dead."""

    crew: Whole
    round: Round
    turn: Round
    missing: Names


class Model(Struct, frozen=True, tag="Model"):
    """Peer -> newcomer: the model from which the newcomer goes on."""

    crew: Whole
    weights: Ref


class Report(Fading, frozen=True, tag="Report"):
    """Peer -> observer: the sender has finished a round. examples = 0: it skipped the round, because the other peers were ahead."""

    round: Round
    examples: Whole
    slots: Slots
    numbers: Numbers
    sketch: Ref | None = None
    exact: bool = False
    first: Round = 0
    """First of the skipped rounds, which end with `round`; 0: the report covers `round` alone."""

    def faded(self, newer: int, keep: int) -> Report:
        """Every round is in the history, but an observer that is far behind keeps few sketches."""
        return self if self.sketch is None or newer < SKETCHES else replace(self, sketch=None)


class Halted(Struct, frozen=True, tag="Trouble"):
    """Peer -> observer: the sender cannot go on. why: the reason, for a person."""

    why: Text


class AskModel(Struct, frozen=True, tag="Ask"):
    """Observer -> peer: request for the peer's model."""

    round: Round


class Told(Struct, frozen=True, tag="Told"):
    """Peer -> observer: the sender's present model. round: that of the request; at: the last in which the sender trained the model, 0 if it has not."""

    round: Round
    weights: Ref
    at: Round
    examples: Whole = 0
    """n of the sender; 0 from a release that does not tell it."""
