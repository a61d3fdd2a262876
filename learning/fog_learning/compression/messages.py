"""Parts of the messages of methods that compress. They are lists on the wire, because a coded model may have only a few hundred bytes."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.runtime.machine import Ref
from fog_common.wire.types import MAX_FLEET_ITEMS, MAX_ITEMS, NonNegativeFloat, NonNegativeInt, Round

MAX_KEPT_CHANGES: Final = 32
"""Changes that a sender keeps for receivers that have missed some."""

ShortHash = Annotated[int, Meta(ge=0, lt=1 << 32)]
"""As a mark it tells an update from others of the same sender and round."""


class ModelDelivery(Struct, frozen=True, array_like=True, omit_defaults=True):
    """A way to the reference model with this digest. It may arrive twice, late or never: a Follower only notes it."""

    digest: NonNegativeInt
    changes: Annotated[tuple[tuple[NonNegativeInt, Ref], ...], Meta(max_length=MAX_KEPT_CHANGES)] = ()
    """(digest of the model to which it is added, coded change), the oldest first."""
    full_model: Ref | None = None
    """The model itself, in place of steps."""
    last_change: Ref | None = None
    """With `full_model`: as in HeldModel."""


class UpdateId(Struct, frozen=True, array_like=True):
    """Goes with a coded update."""

    fingerprint: ShortHash
    residual_start_round: Round
    """The round in which the sender's residual began; another one shows that the sender has lost its disk."""
    residual_norm: NonNegativeFloat
    """Euclidean norm of the residual behind this update."""


class Receipt(Struct, frozen=True, array_like=True):
    """Tells one sender which of its updates count. A newer one may tell otherwise, if the root has fallen back."""

    history_hash: ShortHash
    """Names all that the root has counted so far."""
    oldest_open_round: Round
    """Updates of earlier rounds can count no more."""
    counted: Annotated[tuple[tuple[Round, ShortHash], ...], Meta(max_length=MAX_ITEMS)] = ()
    complete_from_round: Round = 0
    """`counted` may lack updates of earlier rounds."""


class RoundReceipt(Struct, frozen=True, array_like=True):
    """Tells all senders what one round has counted. Only a sender that knows the line `previous_history_hash` can read it; any other asks for its Receipt."""

    previous_history_hash: ShortHash
    history_hash: ShortHash
    oldest_open_round: Round
    round: Round
    counted_slots_by_age: Annotated[
        tuple[Annotated[bytes, Meta(max_length=MAX_FLEET_ITEMS)], ...], Meta(max_length=MAX_ITEMS)
    ] = ()
    """Slots.bits of the counted updates of `round`, of the round before, and so on."""
