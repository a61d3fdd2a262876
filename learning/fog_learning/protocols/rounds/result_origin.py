"""Whose models a figure or a result is of, where each peer has a model of its own: as numbers of a round and of the result. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, get_args

from fog_common.runtime.machine import Numbers
from fog_common.wire.api.slots import PeerPart
from fog_learning.core.evaluation_sums import credible

SLOT, ROUND = "peer/slot", "peer/round"
"""Among the numbers of a round: it evaluated the model of this slot alone, which had trained up to this round."""
BITS: Final = 48
"""Slots in one number `PART/INDEX` of a result, one bit each. A float holds them exactly."""


def of_one_peer(slot: int, trained: int) -> Numbers:
    """Return the numbers that mark a round's evaluation as that of one peer's model."""
    return {SLOT: float(slot), ROUND: float(trained)}


def one_peer(numbers: Numbers) -> tuple[int, int] | None:
    """Return (slot, round) of the model that a round has evaluated; None unless it is a single peer's."""
    return (int(numbers[SLOT]), int(numbers[ROUND])) if all(credible(numbers.get(name), 0.0, 2.0**32) for name in (SLOT, ROUND)) else None


def of_parts(parts: Mapping[int, PeerPart]) -> Numbers:
    """Return the numbers of a result that say what became of each slot's model."""
    numbers: Numbers = {}
    for slot, part in sorted(parts.items()):
        name = f"{part}/{slot // BITS}"
        numbers[name] = numbers.get(name, 0.0) + 2.0 ** (slot % BITS)
    return numbers


def parts_of(numbers: Numbers, slots: Iterable[int]) -> dict[int, PeerPart]:
    """Return what became of the models of these slots; {} unless the result is a mean of peers' models. A slot that it does not name was away."""

    def names(part: PeerPart, slot: int) -> bool:
        bits = numbers.get(f"{part}/{slot // BITS}", 0.0)
        return credible(bits, 0.0, 2.0**BITS) and bool(int(bits) >> slot % BITS & 1)

    parts: dict[int, PeerPart] = {slot: next((part for part in get_args(PeerPart) if names(part, slot)), "away") for slot in slots}
    return parts if "averaged" in parts.values() else {}
