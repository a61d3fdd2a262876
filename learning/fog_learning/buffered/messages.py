"""Messages of asynchronous rounds (protocol: fog_learning.buffered.descriptor)."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.runtime.machine import Ref
from fog_common.wire.types import AnyFloat, Round, Text, Whole, Word

MOST_BASES: Final = 4


class Base(Struct, frozen=True, array_like=True):
    """The name of a model of the server. version: rounds closed; branch: digest of their updates, since a round may be closed again."""

    version: Round
    branch: Word


class TurnCall(Struct, frozen=True, tag="TurnCall"):
    """Server -> trainer: the update of this turn is wanted. A trainer ignores an older one, and answers one that comes again once more.

    bases: models from which the update may be made, the oldest first; weights: the last of them.
    """

    turn: Round
    bases: Annotated[tuple[Base, ...], Meta(min_length=1, max_length=MOST_BASES)]
    weights: Ref


class TurnUpdate(Struct, frozen=True, tag="TurnUpdate"):
    """Trainer -> server: the update of a turn, as the change of its base. Only the first one of an open turn counts."""

    turn: Round
    base: Base
    change: Ref
    examples: Whole
    loss: AnyFloat


class TurnTrouble(Struct, frozen=True, tag="TurnTrouble"):
    """Trainer -> server: the training of an open turn failed. why: the reason, for a person."""

    turn: Round
    why: Text
