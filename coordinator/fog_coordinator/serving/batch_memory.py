"""Fits a serving job to a node's memory, and corrects the estimate from measured peaks. Does no I/O.

A node that is short of memory first gives up the room for a second version, and then gets smaller batches.
"""

from __future__ import annotations

from math import ceil, inf
from typing import Final

from msgspec.structs import replace

from fog_common.wire.serving.deployment import MeasuredMemory
from fog_common.wire.serving.sources import MAX_MACHINES
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.source_reports import current_sources
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.serving.memory import NodeMemory, need_of_all
from fog_coordinator.state.serving.served import ServedVersion
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES

PEAK_SAFETY_FACTOR: Final = 1.1
"""A measured memory peak is multiplied by this, to leave headroom."""
MIN_CHANGE_BYTES: Final = 30_000_000
"""A smaller correction is not worth publishing a new view (revision of the job's placement)."""
MACHINES_STEP: Final = 25
"""For the same reason, memory is reserved for this many machines at a time."""


def fit_to_node(
    job: Job, node: Node, memory: NodeMemory, free_bytes: int | None, candidate: ServedVersion | None = None
) -> NodeMemory:
    """Return `memory`, changed so that the job needs at most `free_bytes` more than it has reserved, if that can be.

    `candidate` is a version that is about to be rolled out.
    """
    if job.serving is None or job.split_state is not None:
        return memory

    def missing_bytes(memory: NodeMemory) -> int:
        added_bytes = node.added_bytes(job.id, job.serving_need(node.node, memory, candidate))
        return 0 if free_bytes is None else max(0, added_bytes - free_bytes)

    if job.can_swap() and (candidate or len(job.serving.held_versions(node.node)) > 1):
        memory = replace(memory, swaps_in_place=missing_bytes(replace(memory, swaps_in_place=False)) > 0)
    while shortage := missing_bytes(memory):
        halved = replace(memory, max_batch=max(1, memory.batch(job.max_batch) // 2))
        if missing_bytes(halved) >= shortage:
            break
        memory = halved
    return memory


def with_more_machines(job: Job, node: Node) -> NodeMemory | None:
    """Return the node's memory record if its sources report more machines than that covers, or else None."""
    reports, _ = current_sources(job, node)
    machines, memory = sum(min(report.machines or 0, MAX_MACHINES) for report in reports), job.node_memory(node.node)
    if machines <= memory.machines + memory.sources:
        return None
    return replace(memory, machines=ceil(machines / MACHINES_STEP) * MACHINES_STEP)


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
    if measured.peak_bytes > (node.profile.memory_bytes or inf):
        return None
    current = job.node_memory(node.node)
    if serving.is_cut:  # only an excess counts, because the node may get other blocks
        excess_bytes = measured.peak_bytes - job.serving_bytes(node.node)
        if excess_bytes < MIN_CHANGE_BYTES / 3 or (serving.rollout and not serving.rollout.settled):
            return None
        return replace(current, version=measured.version, extra_bytes=current.extra_bytes + excess_bytes)
    if job.can_swap() and len(serving.held_versions(node.node)) > 1:
        return None  # the node's part in the rollout was decided with the earlier figure
    export = serving.active.export
    if measured.peak_bytes <= export.whole.size_bytes:  # the file of the unsplit model
        return None
    # A model that cannot batch requests counts as running one row at a time.
    full_batch_rows = current.batch(job.max_batch) if export.signature.batches else 1
    rows = min(measured.rows, job.max_batch)
    model_bytes = need_of_all([export], rows).alone_bytes if serving.can_swap() else export.session_bytes(rows)
    process_bytes = SERVING_WORKER_BYTES + current.source_bytes
    extra_bytes = PEAK_SAFETY_FACTOR * measured.peak_bytes - process_bytes - model_bytes
    change_bytes = extra_bytes - (current.extra_bytes if current.version == measured.version else 0.0)
    if abs(change_bytes) < MIN_CHANGE_BYTES or (change_bytes < 0 and measured.rows < full_batch_rows):
        return None
    memory = replace(current, version=measured.version, extra_bytes=extra_bytes)
    return memory if change_bytes < 0 else fit_to_node(job, node, memory, node.free_bytes)
