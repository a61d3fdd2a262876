"""The messages that the asynchronous server at the root of an aggregation tree receives from its children."""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.wire.control.slots import Slots
from fog_common.wire.types import AnyFloat, Round
from fog_learning.protocols.buffered.messages import LocalRoundUpdate


class ClusterUpdate(Struct, frozen=True, tag="ClusterUpdate", omit_defaults=True):
    """Member -> root: the update of one local round, and the slots that contributed to it."""

    update: LocalRoundUpdate
    slots: Slots
    consensus_error: AnyFloat | None = None
    """If nodes below the sender averaged among themselves, how far their models still differed afterwards."""
    consensus_bound: AnyFloat | None = None
    """A bound on the distance of the update from the exact mean of the trainers' updates."""


class ClusterEmpty(Struct, frozen=True, tag="ClusterEmpty"):
    """Member -> root: no trainer below the sender can work on this local round. If one joins, an update may follow."""

    local_round: Round = field(name="turn")
    version: Round
    """The version of the newest model that the member was sent."""
