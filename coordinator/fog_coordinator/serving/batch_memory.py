"""Fits a serving worker's batch size to its node's memory, and corrects the estimate from measured peaks.

The coordinator estimates a worker's memory as a fixed amount plus the ONNX Runtime session for the export, the ONNX
form of the served model. `NodeMemory` records how one node deviates: by a smaller `max_batch` (0 means the job's own),
and by `extra_bytes` on top of the estimate. A row is one example in a batch.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.wire.serving.deployment import MeasuredMemory
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.serving.served import NodeMemory
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES

PEAK_SAFETY_FACTOR: Final = 1.1
"""A measured memory peak is multiplied by this, to leave headroom."""
MIN_CHANGE_BYTES: Final = 30_000_000
"""A smaller correction is not worth publishing a new view (revision of the job's placement)."""


def fit_batch_to_memory(job: Job, capacity_bytes: int | None, memory: NodeMemory = NodeMemory()) -> NodeMemory:
    """Halve the batch size until the worker fits into `capacity_bytes`, or until halving saves no more memory.

    A job that runs its model block by block, and so has a `split_state`, keeps its batch size.
    """
    if capacity_bytes is None or job.serving is None or job.serving.split_state is not None:
        return memory
    while (needed_bytes := job.serving_bytes(memory=memory)) > capacity_bytes:
        halved = replace(memory, max_batch=max(1, (memory.max_batch or job.max_batch) // 2))
        if job.serving_bytes(memory=halved) >= needed_bytes:
            break
        memory = halved
    return memory


def corrected_memory(job: Job, node: Node, measured: MeasuredMemory) -> NodeMemory | None:
    """Return the node's memory record, corrected by the peak that its worker measured, or None if nothing changes.

    A peak below the estimate counts only once a full batch has run. The report affects this node alone. An implausible
    peak, one below the size of the model file or above the machine's memory, is ignored. So is any peak if the job
    declares its memory itself, or if the worker measured another model version than the one being served.
    `measured.rows` is the size of the worker's largest batch so far.
    """
    serving = job.serving
    if serving is None or measured.version != serving.active.version or job.spec["resources"]["memory_mb"] is not None:
        return None
    current = serving.memory.get(node.node, NodeMemory())
    export = serving.active.export
    model_file_bytes = export.whole.size_bytes  # the file of the unsplit model
    if not model_file_bytes < measured.peak_bytes <= (node.profile.memory_bytes or measured.peak_bytes):
        return None
    # A model that cannot batch requests counts as running one row at a time.
    full_batch_rows = (current.max_batch or job.max_batch) if export.signature.batches else 1
    extra_bytes = (
        PEAK_SAFETY_FACTOR * measured.peak_bytes
        - SERVING_WORKER_BYTES
        - export.session_bytes(min(measured.rows, job.max_batch))
    )
    change_bytes = extra_bytes - (current.extra_bytes if current.version == measured.version else 0.0)
    if abs(change_bytes) < MIN_CHANGE_BYTES or (change_bytes < 0 and measured.rows < full_batch_rows):
        return None
    memory = replace(current, version=measured.version, extra_bytes=extra_bytes)
    if change_bytes < 0 or node.free_bytes is None:
        return memory
    # `free_bytes` leaves out all reservations, but this job may use its own.
    capacity_bytes = node.free_bytes + node.reserved_bytes.get(job.id, 0)
    return fit_batch_to_memory(job, capacity_bytes, memory)
