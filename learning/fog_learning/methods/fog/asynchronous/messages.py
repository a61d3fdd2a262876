"""The messages that the members of an asynchronous root's cluster send to it, in place of those of a plain trainer."""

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
    consensus_bound: AnyFloat | None = None


class ClusterEmpty(Struct, frozen=True, tag="ClusterEmpty"):
    """Member -> root: no trainer below the sender can work on this local round. If one joins, an update may follow."""

    local_round: Round = field(name="turn")
    version: Round
    """The version of the newest model that the member was sent."""
