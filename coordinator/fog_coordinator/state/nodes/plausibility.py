"""Figures that a node announces of itself, held to what a machine can be. Pure.

They rank the nodes that may take a task, so a wrong one must not decide. A figure that cannot be (negative, infinite, none) counts as
unknown; one that is beyond MOST times the usual one of the node's tier counts as that.
"""

from __future__ import annotations

from math import isfinite
from typing import Final, TypeVar

from msgspec.structs import replace

from fog_common.wire.facts import NodeFacts
from fog_learning.job.node_profile import DEFAULT_FLOPS, DEFAULT_FLOPS_BY_TIER

MAX_SPEED_FACTOR: Final = 1000.0
"""A machine with an accelerator computes about a hundred times as fast as the usual one of its tier."""
MAX_BANDWIDTH_BYTES_S: Final = 12.5e9
"""B/s: 100 Gbit/s."""
MEASURED_FIELDS: Final = ("rtt_s", "op_s", "step_s", "message_s", "save_s", "idle_w", "core_w", "byte_j", "battery")
F = TypeVar("F", bound=NodeFacts)


def clamp_to_plausible(facts: F) -> F:
    """The same facts where all are plausible."""
    corrections: dict[str, float | None] = {
        name: None for name in MEASURED_FIELDS if not _is_valid_amount(getattr(facts, name))
    }
    max_flops = MAX_SPEED_FACTOR * DEFAULT_FLOPS_BY_TIER.get(facts.tier, DEFAULT_FLOPS)
    for name, limit in (
        ("flops", max_flops),
        ("forward_flops", max_flops),
        ("bandwidth_bytes_s", MAX_BANDWIDTH_BYTES_S),
    ):
        value = getattr(facts, name)
        if not _is_valid_amount(value):
            corrections[name] = None
        elif value is not None and value > limit:
            corrections[name] = limit
    return replace(facts, **corrections) if corrections else facts


def _is_valid_amount(value: float | None) -> bool:
    return value is None or (isfinite(value) and value >= 0)
