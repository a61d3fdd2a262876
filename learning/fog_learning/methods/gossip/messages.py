"""The settings (the job file's `method` section) and the messages of gossip, which is decentralised SGD.

In each round, every peer trains on its *slot* and then does an *exchange*: for a few iterations (`turns`), it sends its
neighbours its current model, called its *share*, and averages. An *observer* task records the progress. It measures how
far the models differ from their *sketches*, which are small random projections. The *membership* is the set of live
peers and the dead links between them. Whenever it changes, all peers *sync*, that is, they agree on the round from
which to continue. `method.py` has the details.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import ExpiringMessage, Metrics, Ref
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    Names,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveRatio,
    Round,
    ShortStr,
    StrictStruct,
    Text,
    WaitSeconds,
)
from fog_learning.job.sections import Count, NonNegative
from fog_learning.protocols.consensus.member import ContactTimes, Epoch
from fog_learning.protocols.consensus.settings import Consensus

MAX_SPOOLED_SKETCHES: Final = 32
"""Of the reports that a peer has spooled (retained for resending), how many of the newest keep their sketches."""


class Plan(StrictStruct, omit_defaults=True):
    local_steps: Count = 10
    """The number of optimiser steps between exchanges."""
    prox_mu: NonNegative = 0.0
    """The weight of FedProx's proximal term in the local loss. 0 turns it off."""
    consensus: Consensus = Consensus(graph="ring", turns=1)
    """The `graph` that links the peers within each site, and the number of `turns` in an exchange. One turn gives
    decentralised SGD. Neighbouring sites are linked by one pair of peers. This method does not accept the keys that
    adapt the number of turns: `shrink`, `max_error` and `max_turns`.
    """
    tracking: bool = False
    """Turns on gradient tracking (K-GT, Liu et al. 2023). Each peer corrects its gradients by how they differ from its
    neighbours', which removes the bias from unequal data. It doubles the bytes of an exchange, and needs plain SGD.
    """
    sketch_every: Count = 1
    """The number of rounds between measurements of the distance between the peers' models."""
    consensus_step: PositiveRatio | None = None
    """With `compression`, how far a peer moves in one turn towards the compressed copies of its neighbours' models. Too
    large a step diverges. The default depends on the codec. For `topk` and `ternary`, it is twice the fraction of
    values that they keep, but at most 0.5. For `quantize` with 1 or 2 bits, it is 0.5. With `lowrank`, you must set it.
    Otherwise it is 1.
    """
    wait_s: WaitSeconds = 300.0
    """How many seconds the observer waits for an online peer's last model, or for its part of a federated evaluation,
    before it goes on without it. Up to four models travel at a time, so raise it if four take longer than this on your
    slowest link.
    """


# -- messages ------------------------------------------------------------------------------

PeerInstance = tuple[ShortStr, NonNegativeInt, NonNegativeInt]
"""One run of a peer: its task id, the version of the placement that put it on its node, and its restart count."""
DeadLink = tuple[PeerInstance, PeerInstance]
"""The two ends of a dead link, sorted. The link stays dead as long as both instances live."""


class SyncAnnouncement(Struct, frozen=True, tag="Here", omit_defaults=True):
    """Peer -> leader, and leader -> all peers: the sender's progress in a sync. A newcomer has finished no round."""

    membership_id: NonNegativeInt = field(name="crew")
    next_round: Round = field(name="next")
    is_newcomer: bool = field(name="new")
    sync_number: NonNegativeInt = field(default=0, name="meeting")
    """The number of the sync. All peers follow the highest.

    One membership can have a second sync if a peer was wrongly declared dead and only its neighbours learned of it.
    """
    dead_links: Annotated[tuple[DeadLink, ...], Meta(max_length=MAX_FLEET_ITEMS)] = field(default=(), name="cuts")
    """The links that the sender leaves out."""
    examples: NonNegativeInt = 1
    """The sender's example count. From the counts of all, every peer derives the same mixing weights."""
    initial_digest: NonNegativeInt = field(default=0, name="first")
    """With compression, the digest of the sender's model while that is still its initial one. Otherwise it is 0."""


class SyncResult(Struct, frozen=True, omit_defaults=True, tag=True):
    """Leader -> all peers: what follows from the announcements of a sync. Only a peer that waits for it uses it."""

    membership_id: NonNegativeInt
    sync_number: NonNegativeInt
    next_round: Round
    examples: Annotated[tuple[NonNegativeInt, ...], Meta(max_length=MAX_FLEET_ITEMS)]
    """Every peer's example count, in the order of their task ids."""
    has_skips: bool = False
    """Whether any peer has to skip rounds to reach `next_round`."""
    initial_digest: NonNegativeInt = 0
    """The `initial_digest` of the announcements if all have the same, and otherwise 0."""
    donor: ShortStr = ""
    """The peer that sends its model to the `newcomers`. It is empty if no peer that is up to date has one."""
    newcomers: Names = ()


class ContactReport(Struct, frozen=True, tag="InRange"):
    """Mobile peer -> all peers: who is in range. It precedes each exchange, so that all derive the same graph."""

    epoch: Epoch
    """The id of the exchange."""
    contacts: ContactTimes
    """For each peer in range, how many seconds the contact is expected to last."""
    share_s: NonNegativeFloat = 0.0
    """The seconds that the sender needs to send its model to one neighbour."""


class SilentNeighbours(Struct, frozen=True, tag="Silent"):
    """Peer -> all peers: the neighbours in `missing` have been silent for too long.

    A neighbour that finds itself listed, although it sent its share long ago, declares its link to the sender dead.
    """

    membership_id: NonNegativeInt = field(name="crew")
    round: Round
    iteration: Round = field(name="turn")
    missing: Names


class NewcomerModel(Struct, frozen=True, tag="Model"):
    """Peer -> newcomer: the model from which the newcomer continues."""

    membership_id: NonNegativeInt = field(name="crew")
    weights: Ref


class RoundReport(ExpiringMessage, frozen=True, tag="Report"):
    """Peer -> observer: the sender has finished a round or, with 0 examples, skipped it to catch up with the others."""

    round: Round
    examples: NonNegativeInt
    slots: Slots
    metrics: Metrics = field(name="numbers")
    sketch: Ref | None = None
    is_exact: bool = field(default=False, name="exact")
    """Whether the model is so small that the sketch is the model itself."""
    first_skipped_round: Round = field(default=0, name="first")
    """The first of the skipped rounds, which end with `round`. It is 0 if the report covers only `round`."""

    def expired_form(self, newer_count: int, keep: int) -> RoundReport:
        """Return the report without its sketch if it is old. The observer needs every round, but few sketches."""
        return self if self.sketch is None or newer_count < MAX_SPOOLED_SKETCHES else replace(self, sketch=None)


class PeerFailed(Struct, frozen=True, tag="Trouble"):
    """Peer -> observer: the sender cannot continue, for a `reason` that is shown to the user."""

    reason: Text = field(name="why")


class ModelRequest(Struct, frozen=True, tag="Ask"):
    """Observer -> peer: send your current model."""

    round: Round


class ModelReply(Struct, frozen=True, tag="Told"):
    """Peer -> observer: the sender's current model, in answer to the request for `round`."""

    round: Round
    weights: Ref
    last_trained_round: Round = field(name="at")
    """The last round in which the sender trained this model, or 0 if it never has."""
    examples: NonNegativeInt = 0
    """The sender's example count. It is 0 in a reply from a checkpoint that lacks it."""
