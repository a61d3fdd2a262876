"""The plan of gossip and the messages between its peers and its observer."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import ExpiringMessage, Metrics, Ref
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MAX_FLEET_ITEMS, Names, NonNegativeFloat, NonNegativeInt, Round, ShortStr, Text
from fog_learning.job.sections import Count, Fraction, NonNegative
from fog_learning.protocols.tree.consensus_member import ContactTimes, Epoch
from fog_learning.protocols.tree.messages import Consensus

MAX_SPOOLED_SKETCHES: Final = 32
"""Newest reports that a peer's spool keeps with their sketches."""


class Plan(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    local_steps: Count = 10
    """The number of optimiser steps between exchanges."""
    prox_mu: NonNegative = 0.0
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

PeerInstance = tuple[ShortStr, NonNegativeInt, NonNegativeInt]
"""(task, view in which it was placed, incarnation) of a peer."""
DeadLink = tuple[PeerInstance, PeerInstance]
"""The two ends of a dead link, in order. A cut holds as long as both instances live."""


class SyncAnnouncement(Struct, frozen=True, tag="Here", omit_defaults=True):
    """Peer -> all peers, when the crew has changed. next: the sender's next round; new: the sender has never trained."""

    membership_id: NonNegativeInt = field(name="crew")
    next_round: Round = field(name="next")
    is_newcomer: bool = field(name="new")
    sync_number: NonNegativeInt = field(default=0, name="meeting")
    """Number of the meeting; all peers follow the highest. A second one of the same crew: a peer was wrongly declared dead, and only its
    neighbours learned of it."""
    dead_links: Annotated[tuple[DeadLink, ...], Meta(max_length=MAX_FLEET_ITEMS)] = field(default=(), name="cuts")
    """Links that the sender leaves out."""
    examples: NonNegativeInt = 1
    """n of the sender: all peers derive the same weights from those of all."""
    initial_digest: NonNegativeInt = field(default=0, name="first")
    """With compression: digest of the sender's model while that is its first one; otherwise 0."""


class ContactReport(Struct, frozen=True, tag="InRange"):
    """Peer that moves -> all peers, before each exchange, so that all derive the same graph. share_s: the sender's time for one share."""

    epoch: Epoch
    contacts: ContactTimes
    share_s: NonNegativeFloat = 0.0


class SilentNeighbours(Struct, frozen=True, tag="Silent"):
    """Peer -> all peers: the neighbours in `missing` are silent for too long. A neighbour that has sent its share long ago declares the link dead."""

    membership_id: NonNegativeInt = field(name="crew")
    round: Round
    iteration: Round = field(name="turn")
    missing: Names


class NewcomerModel(Struct, frozen=True, tag="Model"):
    """Peer -> newcomer: the model from which the newcomer goes on."""

    membership_id: NonNegativeInt = field(name="crew")
    weights: Ref


class RoundReport(ExpiringMessage, frozen=True, tag="Report"):
    """Peer -> observer: the sender has finished a round. examples = 0: it skipped the round, because the other peers were ahead."""

    round: Round
    examples: NonNegativeInt
    slots: Slots
    metrics: Metrics = field(name="numbers")
    sketch: Ref | None = None
    is_exact: bool = field(default=False, name="exact")
    first_skipped_round: Round = field(default=0, name="first")
    """First of the skipped rounds, which end with `round`; 0: the report covers `round` alone."""

    def expired_form(self, newer_count: int, keep: int) -> RoundReport:
        """Every round is in the history, but an observer that is far behind keeps few sketches."""
        return self if self.sketch is None or newer_count < MAX_SPOOLED_SKETCHES else replace(self, sketch=None)


class PeerFailed(Struct, frozen=True, tag="Trouble"):
    """Peer -> observer: the sender cannot go on. why: the reason, for a person."""

    reason: Text = field(name="why")


class ModelRequest(Struct, frozen=True, tag="Ask"):
    """Observer -> peer: request for the peer's model."""

    round: Round


class ModelReply(Struct, frozen=True, tag="Told"):
    """Peer -> observer: the sender's present model. round: that of the request; at: the last in which the sender trained the model, 0 if it has not."""

    round: Round
    weights: Ref
    last_trained_round: Round = field(name="at")
    examples: NonNegativeInt = 0
    """n of the sender; 0 from a release that does not tell it."""
