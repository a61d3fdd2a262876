"""The speed of a node, which the coordinator uses to decide where a job's work runs.

A worker measures it before a job starts, and reports it as gauges. This module imports no ML backend, so that the
node's agent can read the gauges and pass them on in `NodeFacts`, the node's description of itself.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

SPEED_GAUGES: Final = {
    "flops": "flops_per_second",
    "op_s": "op_overhead_seconds",
    "forward_flops": "forward_flops_per_second",
    "message_s": "message_overhead_seconds",
    "save_s": "save_overhead_seconds",
}
"""Maps a field of NodeSpeed and NodeFacts to the gauge in which a worker reports it."""


class NodeSpeed(Struct, frozen=True):
    """The results of a node's benchmark. A field is None if it was not measured."""

    flops: float | None = None
    """The FLOP/s on the benchmark computation."""
    op_s: float | None = None
    """The fixed overhead of an op (one tensor computation, such as training or evaluating), in seconds."""
    forward_flops: float | None = None
    """The FLOP/s on the forward pass alone."""
    message_s: float | None = None
    """The fixed CPU seconds to send and receive one message."""
    save_s: float | None = None
    """The fixed seconds to write a checkpoint durably."""

    def gauges(self) -> dict[str, float]:
        values = {gauge: getattr(self, name) for name, gauge in SPEED_GAUGES.items()}
        return {gauge: value for gauge, value in values.items() if value is not None}

    def with_cpu_share(self, share: float) -> NodeSpeed:
        """Return the speed of this node if its ops get only this share of a core."""
        return replace(
            self,
            flops=self.flops and self.flops * share,
            op_s=self.op_s and self.op_s / share,
            forward_flops=self.forward_flops and self.forward_flops * share,
        )


def speed_facts(gauges: Mapping[str, float]) -> dict[str, Any]:
    """Return the fields of NodeFacts that a worker's gauges provide."""
    return {name: gauges[gauge] for name, gauge in SPEED_GAUGES.items() if gauge in gauges}
