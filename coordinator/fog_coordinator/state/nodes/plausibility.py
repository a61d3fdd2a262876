"""Figures that a node announces of itself, held to what a machine can be. Pure.

They rank the nodes that may take a task, so a wrong one must not decide. A figure that cannot be (negative, infinite, none) counts as
unknown; one that is beyond MOST times the usual one of the node's tier counts as that.
"""

from __future__ import annotations

from math import isfinite
from typing import Final, TypeVar

from msgspec.structs import replace

from fog_common.wire.facts import NodeFacts
from fog_learning.job.node_profile import GUESSED_FLOPS, USUAL_FLOPS

MOST: Final = 1000.0
"""A machine with an accelerator computes about a hundred times as fast as the usual one of its tier."""
FASTEST_LINK: Final = 12.5e9
"""B/s: 100 Gbit/s."""
MEASURES: Final = ("rtt_s", "op_s", "step_s", "message_s", "save_s", "idle_w", "core_w", "byte_j", "battery")
F = TypeVar("F", bound=NodeFacts)


def plausible(facts: F) -> F:
    """The same facts where all are plausible."""
    wrong: dict[str, float | None] = {name: None for name in MEASURES if not _is_amount(getattr(facts, name))}
    fastest = MOST * GUESSED_FLOPS.get(facts.tier, USUAL_FLOPS)
    for name, most in (("flops", fastest), ("forward_flops", fastest), ("bandwidth_bytes_s", FASTEST_LINK)):
        figure = getattr(facts, name)
        if not _is_amount(figure):
            wrong[name] = None
        elif figure is not None and figure > most:
            wrong[name] = most
    return replace(facts, **wrong) if wrong else facts


def _is_amount(figure: float | None) -> bool:
    return figure is None or (isfinite(figure) and figure >= 0)
