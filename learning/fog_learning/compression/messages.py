"""Parts of the messages of methods that compress. They are lists on the wire, because a coded model may have only a few hundred bytes."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.runtime.machine import Ref
from fog_common.wire.types import FEW, MANY, Amount, Round, Whole

CHANGES: Final = 32
"""Changes that a sender keeps for receivers that have missed some."""

ShortHash = Annotated[int, Meta(ge=0, lt=1 << 32)]
"""As a mark it tells an update from others of the same sender and round."""


class Delivery(Struct, frozen=True, array_like=True, omit_defaults=True):
    """A way to the reference model with this digest. It may arrive twice, late or never: a Follower only notes it."""

    digest: Whole
    steps: Annotated[tuple[tuple[Whole, Ref], ...], Meta(max_length=CHANGES)] = ()
    """(digest of the model to which it is added, coded change), the oldest first."""
    whole: Ref | None = None
    """The model itself, in place of steps."""
    known: Ref | None = None
    """With `whole`: as in HeldModel."""


class Stamp(Struct, frozen=True, array_like=True):
    """Goes with a coded update."""

    mark: ShortHash
    life: Round
    """The round in which the sender's residual began; another one shows that the sender has lost its disk."""
    left: Amount
    """Euclidean norm of the residual behind this update."""


class Receipt(Struct, frozen=True, array_like=True):
    """Tells one sender which of its updates count. A newer one may tell otherwise, if the root has fallen back."""

    line: ShortHash
    """Names all that the root has counted so far."""
    open_from: Round
    """Updates of earlier rounds can count no more."""
    counted: Annotated[tuple[tuple[Round, ShortHash], ...], Meta(max_length=FEW)] = ()
    complete_from: Round = 0
    """`counted` may lack updates of earlier rounds."""


class RoundReceipt(Struct, frozen=True, array_like=True):
    """Tells all senders what one round has counted. Only a sender that knows the line `before` can read it; any other asks for its Receipt."""

    before: ShortHash
    line: ShortHash
    open_from: Round
    round: Round
    bits: Annotated[tuple[Annotated[bytes, Meta(max_length=MANY)], ...], Meta(max_length=FEW)] = ()
    """Slots.bits of the counted updates of `round`, of the round before, and so on."""
