"""Importance sampling of a fixed number of slots, with gains that keep the round's mean unbiased. Pure.

Chances grow with rows x length of the last update (Chen, Horváth and Richtárik 2022, "Optimal client sampling for federated learning"). The draw
is systematic (Madow 1949), so each slot has exactly its chance. The estimator is that of Horvitz and Thompson 1952.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final

from fog_learning.protocols.rounds.closing import median

EVEN: Final = 0.5
"""Part of each chance that is the same for all slots."""
SPAN: Final = 4.0
"""A claimed length counts as at most so many times the median, and at least as that part of it."""


def chances(rows: Mapping[int, int], norms: Mapping[int, float], count: int) -> dict[int, float]:
    """Slot -> its probability to be among `count` of the n slots of `rows`: at least count / 2 n, at most half way from count / n to 1.

    norms: lengths of the last updates; a slot without one has the median.
    """
    middle = median(list(norms.values())) if norms else 0.0
    worth = {slot: n * (min(max(norms.get(slot, middle) / middle, 1 / SPAN), SPAN) if middle else 1.0) for slot, n in rows.items()}
    order, places, shares = sorted(worth, key=lambda slot: (worth[slot], slot)), float(count), {}
    for slot, rest in reversed(list(zip(order, accumulate(worth[slot] for slot in order), strict=True))):
        shares[slot] = min(1.0, places * worth[slot] / rest)  # the excess over 1 goes to the smaller ones
        places = max(0.0, places - shares[slot])
    return {slot: EVEN * count / len(rows) + (1 - EVEN) * share for slot, share in shares.items()}


def draw(order: Sequence[int], chance: Mapping[int, float], offset: float) -> list[int]:
    """The slots at offset, offset + 1 … if their chances are laid end to end in this order. offset: uniform from 0 to 1."""
    drawn: list[int] = []
    for slot, end in zip(order, accumulate(chance[slot] for slot in order), strict=True):
        if end > offset + len(drawn):
            drawn.append(slot)
    return drawn


def gains(drawn: Sequence[int], rows: Mapping[int, int], chance: Mapping[int, float]) -> dict[int, float]:
    """Slot -> the factor of its update, with which the mean by rows over `drawn` is Σ rows x update / chance over all rows."""
    part = sum(rows[slot] for slot in drawn) / sum(rows.values())
    return {slot: part / chance[slot] for slot in drawn}
