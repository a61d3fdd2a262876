"""What the members of an asynchronous root send it in place of a trainer's messages."""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.wire.control.slots import Slots
from fog_common.wire.types import AnyFloat, Round
from fog_learning.protocols.buffered.messages import LocalRoundUpdate


class ClusterUpdate(Struct, frozen=True, tag="ClusterUpdate", omit_defaults=True):
    """Member -> root: the update of its turn, and the slots whose training is in it."""

    update: LocalRoundUpdate
    slots: Slots
    consensus_error: AnyFloat | None = None
    consensus_bound: AnyFloat | None = None


class ClusterEmpty(Struct, frozen=True, tag="ClusterEmpty"):
    """Member -> root: no trainer below it can work on this turn. If one joins, the update may still follow."""

    local_round: Round = field(name="turn")
    version: Round
    """Of the newest model that the member was sent."""
