"""What each source or node is worth to a model, as numbers of a round such as `adds/SLOT`. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import Numbers

ADDS: Final = "adds/"
"""By how much the most important metric is better with the source than with its features at 0, in the metric's unit."""
SHARE: Final = "share/"
"""The source's part of the norms of the columns by which the junction layer weighs its sources, 0 to 1."""
GAIN: Final = "gain/"
"""With `contributions`: the slot's part of what the round has gained, in the unit of the valued metric; more is better."""
POOLED: Final = "pooled/"
"""Present if the slot's gain is its share, by examples, of that of a cluster."""
MOST: Final = 400
"""Slots whose worth a round tells: its record has room for fog_common.wire.types.FEW numbers."""


def worth(numbers: Numbers) -> Numbers:
    """The part of a rating that says what sources are worth, of slots below MOST."""
    return {f"{prefix}{slot}": value for prefix in (ADDS, SHARE) for slot, value in by_slot(numbers, prefix).items() if slot < MOST}


def without_parts(numbers: Numbers) -> Numbers:
    """The numbers of the whole round: a name with a `/` is of a part of it, e.g. one source."""
    return {name: value for name, value in numbers.items() if "/" not in name}


def by_slot(numbers: Numbers, prefix: str) -> dict[int, float]:
    """slot -> ADDS or SHARE, from the numbers of a round."""
    slots = {name.removeprefix(prefix): value for name, value in numbers.items() if name.startswith(prefix)}
    return {int(slot): value for slot, value in sorted(slots.items()) if slot.isdecimal()}
