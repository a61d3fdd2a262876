"""The batch that fits into a node, and the correction of the memory estimate by what its worker has measured. Pure."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.wire.serving.deployment import MeasuredMemory
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.serving.served import NodeMemory
from fog_learning.core.costs.demands import SERVING_BYTES

MARGIN: Final = 1.1
"""A measured peak counts so many times."""
LEAST_CHANGE_BYTES: Final = 30_000_000
"""A smaller correction is not worth a new view."""


def fitted_batch(job: Job, room_bytes: int | None, memory: NodeMemory = NodeMemory()) -> NodeMemory:
    """Halve the batch until the worker fits into the room, or a smaller one saves nothing."""
    if room_bytes is None or job.serving is None or job.serving.cutting is not None:
        return memory
    while (need := job.serving_bytes(memory=memory)) > room_bytes:
        lower = replace(memory, max_batch=max(1, (memory.max_batch or job.max_batch) // 2))
        if job.serving_bytes(memory=lower) >= need:
            break
        memory = lower
    return memory


def corrected(job: Job, node: Node, measured: MeasuredMemory) -> NodeMemory | None:
    """What is to be noted for the node; None if nothing changes. A peak below the estimate counts only once a full batch has run.

    The report concerns this node alone, and a peak that its file or its machine rules out is ignored.
    """
    serving = job.serving
    if serving is None or measured.version != serving.active.version or job.spec["resources"]["memory_mb"] is not None:
        return None
    known, export = serving.memory.get(node.node, NodeMemory()), serving.active.export
    if not export.whole.size_bytes < measured.peak_bytes <= (node.profile.memory_bytes or measured.peak_bytes):
        return None
    full = (known.max_batch or job.max_batch) if export.signature.batches else 1
    extra = MARGIN * measured.peak_bytes - SERVING_BYTES - export.session_bytes(min(measured.rows, job.max_batch))
    change = extra - (known.extra_bytes if known.version == measured.version else 0.0)
    if abs(change) < LEAST_CHANGE_BYTES or (change < 0 and measured.rows < full):
        return None
    memory = replace(known, version=measured.version, extra_bytes=extra)
    return memory if change < 0 or node.free_bytes is None else fitted_batch(job, node.free_bytes + node.reserved.get(job.id, 0), memory)
