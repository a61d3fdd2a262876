"""The parts that compression adds to the messages between a server and its clients.

Models go to the clients as compressed changes. Updates come back compressed with error feedback, and the root says in
receipts which it has counted, that is, included in the model. Their senders add the others back to their residuals.

The structs are encoded as lists, without field names, because a compressed model may be only a few hundred bytes long.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.runtime.machine import Ref
from fog_common.wire.types import MAX_FLEET_ITEMS, MAX_ITEMS, NonNegativeFloat, NonNegativeInt, Round

MAX_KEPT_CHANGES: Final = 32
"""The number of changes that a sender keeps for receivers that have missed some."""

ShortHash = Annotated[int, Meta(ge=0, lt=1 << 32)]
"""A 32-bit hash. As a fingerprint, it tells an update from others of the same sender and round."""


class ModelDelivery(Struct, frozen=True, array_like=True, omit_defaults=True):
    """What a receiver needs to build the model whose hash is `digest`: compressed changes, or the full model.

    It may arrive twice, late or never, because the receiver only records it, and applies it when needed.
    """

    digest: NonNegativeInt
    changes: Annotated[tuple[tuple[NonNegativeInt, Ref], ...], Meta(max_length=MAX_KEPT_CHANGES)] = ()
    """Pairs of a base model's digest and the compressed change to add to it, oldest first."""
    full_model: Ref | None = None
    """The model itself, sent in place of changes."""
    last_change: Ref | None = None
    """The change that produced `full_model`, which the tcs codec (time-correlated sparsification) needs."""


class UpdateId(Struct, frozen=True, array_like=True):
    """Identifies a compressed update, and describes its sender's error-feedback residual."""

    fingerprint: ShortHash
    residual_start_round: Round
    """The round in which the sender's residual began. A new value shows that the sender has lost its disk."""
    residual_norm: NonNegativeFloat
    """The Euclidean norm of the residual that was left after compressing this update."""


class Receipt(Struct, frozen=True, array_like=True):
    """Tells one sender which of its updates count. A newer receipt may contradict it if the root has rolled back."""

    history_hash: ShortHash
    """A hash of everything that the root has counted so far."""
    oldest_open_round: Round
    """Updates of earlier rounds can no longer count."""
    counted: Annotated[tuple[tuple[Round, ShortHash], ...], Meta(max_length=MAX_ITEMS)] = ()
    """The (round, fingerprint) of the sender's latest counted updates."""
    complete_from_round: Round = 0
    """`counted` may lack updates of earlier rounds."""


class RoundReceipt(Struct, frozen=True, array_like=True):
    """Tells all senders at once which updates one round has counted.

    Only a sender whose last receipt had `previous_history_hash` can interpret it. Any other asks for its `Receipt`.
    """

    previous_history_hash: ShortHash
    history_hash: ShortHash
    oldest_open_round: Round
    round: Round
    counted_slots_by_age: Annotated[
        tuple[Annotated[bytes, Meta(max_length=MAX_FLEET_ITEMS)], ...], Meta(max_length=MAX_ITEMS)
    ] = ()
    """Bitmaps of the senders whose counted update was made for `round`, for the round before, and so on.

    A sender's bit is its slot.
    """
