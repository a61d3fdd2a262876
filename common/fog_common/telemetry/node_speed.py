"""Speed of a node, measured by its workers. The agent's daemon reads it without importing a backend."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct

SPEED_GAUGES: Final = {
    "flops": "flops_per_second",
    "op_s": "op_overhead_seconds",
    "forward_flops": "forward_flops_per_second",
    "message_s": "message_overhead_seconds",
    "save_s": "save_overhead_seconds",
}
"""Field of Speed and of NodeFacts -> gauge of a worker that has measured it."""


class NodeSpeed(Struct, frozen=True):
    """Measurements of a preflight, for placement; fog_common.wire.facts.NodeFacts describes the fields. None: not measured."""

    flops: float | None = None
    op_s: float | None = None
    forward_flops: float | None = None
    message_s: float | None = None
    save_s: float | None = None

    def gauges(self) -> dict[str, float]:
        return {gauge: value for name, gauge in SPEED_GAUGES.items() if (value := getattr(self, name)) is not None}

    def with_cpu_share(self, share: float) -> NodeSpeed:
        """The speed of a node whose ops get this share of a core."""
        return NodeSpeed(
            self.flops and self.flops * share,
            self.op_s and self.op_s / share,
            self.forward_flops and self.forward_flops * share,
            self.message_s,
            self.save_s,
        )


def speed_facts(gauges: Mapping[str, float]) -> dict[str, Any]:
    """Fields of NodeFacts that a worker's gauges tell."""
    return {name: gauges[gauge] for name, gauge in SPEED_GAUGES.items() if gauge in gauges}
