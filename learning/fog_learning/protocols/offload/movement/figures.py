"""What the rows of a round cost and where they went, as numbers of its record: `cost/PART`, `plan/PART` and `rows/I.J`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from fog_common.runtime.machine import Numbers

PARTS: Final = ("processing", "sending", "discarding")
SPENT: Final = "cost/"
"""Measured cost of a part, of all rows of the round."""
PLANNED: Final = "plan/"
"""The same as planned, of all rows that arrived."""
FLOW: Final = "rows/"
"""A trainer says `rows/J` of the rows that it sends to slot J; the record of the round has `rows/I.J`, I being the sender's slot."""
MOST: Final = 64
"""Flows that a round tells, the largest."""


def flows_of(slot: int, numbers: Numbers) -> Numbers:
    """The flows of a trainer's rows as the round's record names them. A trainer speaks for its own slot only."""
    sent = {name.removeprefix(FLOW): rows for name, rows in numbers.items() if name.startswith(FLOW)}
    return {f"{FLOW}{slot}.{to}": rows for to, rows in sent.items() if to.isdecimal() and rows > 0}


def largest(flows: Iterable[tuple[str, float]]) -> Numbers:
    return dict(sorted(flows, key=lambda flow: (-flow[1], flow[0]))[:MOST])


def by_pair(numbers: Mapping[str, float]) -> dict[tuple[int, int], float]:
    """(sender's slot, receiver's) -> rows, from the numbers of a round."""
    found = {}
    for name, rows in numbers.items():
        sender, point, receiver = name.removeprefix(FLOW).partition(".")
        if name.startswith(FLOW) and point and sender.isdecimal() and receiver.isdecimal():
            found[int(sender), int(receiver)] = rows
    return found
