"""An update as the server remembers it until its round closes."""

from __future__ import annotations

from msgspec import Struct

from fog_common.runtime.machine import Numbers, Ref
from fog_common.runtime.slots import Slots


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
