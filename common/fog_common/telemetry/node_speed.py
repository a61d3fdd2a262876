"""The speed of a node, as its workers measure it. The agent's daemon can read it without importing a backend."""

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
"""Maps a field of NodeSpeed and NodeFacts to the gauge in which a worker reports it."""


class NodeSpeed(Struct, frozen=True):
    """What a preflight has measured, for use in placement.

    `fog_common.wire.facts.NodeFacts` describes the fields. A field is None if it was not measured.
    """

    flops: float | None = None
    op_s: float | None = None
    forward_flops: float | None = None
    message_s: float | None = None
    save_s: float | None = None

    def gauges(self) -> dict[str, float]:
        return {gauge: value for name, gauge in SPEED_GAUGES.items() if (value := getattr(self, name)) is not None}

    def with_cpu_share(self, share: float) -> NodeSpeed:
        """Return the speed of this node if its ops get only this share of a core."""
        return NodeSpeed(
            self.flops and self.flops * share,
            self.op_s and self.op_s / share,
            self.forward_flops and self.forward_flops * share,
            self.message_s,
            self.save_s,
        )


def speed_facts(gauges: Mapping[str, float]) -> dict[str, Any]:
    """Return the fields of NodeFacts that a worker's gauges provide."""
    return {name: gauges[gauge] for name, gauge in SPEED_GAUGES.items() if gauge in gauges}
