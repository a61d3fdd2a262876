"""Limits the measurements that a node announces about itself to what a real machine can have.

The coordinator ranks nodes by these values when it places tasks, so a wrong one must not decide. An impossible value
(negative, infinite or NaN) becomes unknown. A speed is capped at `MAX_SPEED_FACTOR` times the default of the node's
tier, and a bandwidth at `MAX_BANDWIDTH_BYTES_S`.
"""

from __future__ import annotations

from math import isfinite
from typing import Final, TypeVar

from msgspec.structs import replace

from fog_common.wire.facts import NodeFacts
from fog_learning.job.node_profile import DEFAULT_FLOPS, DEFAULT_FLOPS_BY_TIER

MAX_SPEED_FACTOR: Final = 1000.0
"""This leaves a margin: a machine with an accelerator is about a hundred times as fast as its tier's default."""
MAX_BANDWIDTH_BYTES_S: Final = 12.5e9
"""100 Gbit/s, in bytes per second."""
MEASURED_FIELDS: Final = ("rtt_s", "op_s", "step_s", "message_s", "save_s", "idle_w", "core_w", "byte_j", "battery")
"""The measurements that have no cap.

In order: the round trip to the broker; the fixed seconds of a tensor operation, a training step, a message and a
checkpoint; the watts at rest and per busy core; the joules per byte; and the battery's charge.
"""
F = TypeVar("F", bound=NodeFacts)


def clamp_to_plausible(facts: F) -> F:
    """Return the facts with implausible values corrected, or the same object if there are none."""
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
