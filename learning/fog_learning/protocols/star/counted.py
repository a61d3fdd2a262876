"""An update as the server remembers it until its round closes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Numbers, Ref
from fog_common.runtime.slots import Slots
from fog_learning.core.evaluation_sums import credible
from fog_learning.protocols.offload.movement.figures import FLOW, flows_of, largest

SUMS: Final = 12
"""Numbers that trainers may add to those of a round, beside the flows of their rows."""


class Counted(Struct):
    """One update of the open round, without its weights."""

    slots: Slots
    examples: int
    numbers: Numbers
    rating: Numbers = {}
    why: str = ""
    """Reason for which the update was refused; '' if it counts."""
    weights: Ref | None = None
    """Until the round closes, if its updates are not added up as they come."""


def summed(answers: Iterable[Counted]) -> Numbers:
    """Sums of what the trainers measured beside the loss."""
    every = list(answers)
    names = sorted({name for answer in every for name in answer.numbers if not name.startswith(FLOW)} - {"loss"})[:SUMS]
    sums = {name: sum(value for answer in every if credible(value := answer.numbers.get(name, 0.0), 0.0)) for name in names}
    flows = (flow for answer in every for flow in flows_of(answer.slots.members[0], answer.numbers).items())
    return sums | largest((name, rows) for name, rows in flows if credible(rows, 0.0))
