"""Messages between a root and the task that rates its models."""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Numbers, Ref
from fog_common.wire.types import Round, Text, Whole

EVALUATOR: Final = "rater"
"""Role of the task that rates the model in place of the root."""

Ticket = tuple[Whole, Whole]
"""(view in which the root's instance was placed, number of the request): a round that is closed again has other weights, and another ticket."""


class RateModel(Struct, frozen=True, tag="RateModel"):
    """Root -> rater: rate these weights; blocks that they lack come from `own`. A request that comes twice is answered twice."""

    ticket: Ticket
    round: Round
    weights: Ref
    own: Ref | None = None


class ModelRated(Struct, frozen=True, tag="ModelRated"):
    """Rater -> root. part: as in `rounds.rating`; why: the reason if there is none. Only the answer to the oldest open request counts."""

    ticket: Ticket
    part: Numbers = field(default_factory=dict)
    why: Text = ""
