"""Estimates what a serving job needs on a node, and which parts of that it has in common with other jobs (ADR 104)."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Final

from msgspec import Struct

from fog_common.ids import Id
from fog_common.wire.serving.deployment import DEFAULT_MAX_BATCH, Export
from fog_common.wire.serving.shared_memory import MemoryNeed
from fog_common.wire.types import Finite, FleetItems, NonNegativeInt
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES

JOB_BYTES: Final = 3_000_000
"""The part of SERVING_WORKER_BYTES that each job has to itself: its threads, connections and caches."""
SOURCE_BYTES: Final = 300_000
"""A source's threads, window and events."""
MACHINE_BYTES: Final = 80_000
"""The window and status of one of the machines that a source tells apart."""
DECODER_BYTES: Final = 100_000_000
"""The memory of the process that decodes one camera of up to 1080p."""
HEAD_COPIES: Final = 5
"""The memory of a head on a frozen base, as a multiple of its file."""
PHOTO_BYTES_PER_VALUE: Final = 20
"""A photo that waits for a base exists as five copies in float32."""
INTERPRETER: Final = "interpreter"
LOADING: Final = "loading"
"""What a load needs only while it lasts. A process loads one model at a time."""


class NodeMemory(Struct, frozen=True):
    """What decides a job's memory on one node that takes requests, besides the model."""

    max_batch: NonNegativeInt = 0
    """The largest batch that fits the node, or 0 if it has memory for its `usual_batch`."""
    version: NonNegativeInt = 0
    extra_bytes: Finite = 0.0
    """By how much the worker's peak memory with `version` exceeded the estimate. It is negative if it stayed below."""
    cameras: NonNegativeInt = 0
    """How many of the job's cameras the node reads, each in a decoder process."""
    camera_names: FleetItems[Id] = ()
    sources: NonNegativeInt = 0
    """How many of the job's sources the node reads, of any kind."""
    machines: NonNegativeInt = 0
    """The most machines that those sources have reported, rounded up."""
    adopted_shared: bool = False
    """The table that was adopted from the node let the job run in the shared process."""
    swaps_in_place: bool = False
    """The node had no room for a second version when it last needed one."""

    @property
    def source_bytes(self) -> int:
        """The memory of the sources inside the worker, without their decoders."""
        return self.sources * SOURCE_BYTES + self.machines * MACHINE_BYTES

    def usual_batch(self, job_max_batch: int) -> int:
        """A camera gives one frame at a time, so by default no memory is kept for larger batches."""
        if self.cameras and job_max_batch == DEFAULT_MAX_BATCH:
            return min(self.cameras, job_max_batch)
        return job_max_batch

    def batch(self, job_max_batch: int) -> int:
        return min(self.max_batch or job_max_batch, self.usual_batch(job_max_batch))


def process_need(memory: NodeMemory) -> MemoryNeed:
    """Return what the job needs without a model."""
    return MemoryNeed(
        SERVING_WORKER_BYTES + memory.source_bytes + memory.cameras * DECODER_BYTES,
        {INTERPRETER: SERVING_WORKER_BYTES - JOB_BYTES}
        | {f"decoder {name}": DECODER_BYTES for name in memory.camera_names},
    )


def need_of_all(exports: Sequence[Export], rows: int) -> MemoryNeed:
    """Return what these versions need if they are loaded one after the other, and all stay."""
    own_bytes = 0
    parts: dict[str, int] = {}
    for export in exports:
        if export.parts:
            # A frozen base needs no more to load than to run, and takes photos one by one.
            image, name = export.signature.image, f"base {export.parts.base.digest[:32]}"
            parts[name] = max(parts.get(name, 0), _resident_bytes(export, 1 if image else rows))
            own_bytes += HEAD_COPIES * export.parts.head.size_bytes
            own_bytes += rows * prod(image.shape) * PHOTO_BYTES_PER_VALUE if image else 0
        else:
            resident_bytes = _resident_bytes(export, rows)
            parts[LOADING] = max(parts.get(LOADING, 0), export.session_bytes(rows) - resident_bytes)
            own_bytes += resident_bytes
    return MemoryNeed(own_bytes + sum(parts.values()), parts)


def need_of_any(exports: Sequence[Export], rows: int) -> MemoryNeed:
    """Return what is needed for one of these versions at a time. Only the parts that all of them have are shared."""
    needs = [need_of_all([export], rows) for export in exports]
    common = {name: size for name in needs[0].shared if (size := min(need.shared.get(name, 0) for need in needs))}
    return MemoryNeed(max(need.alone_bytes for need in needs), common)


def two_sessions_bytes(export: Export, rows: int, extra_bytes: int) -> int:
    """Return the memory for a version that answers and a like one that is loaded beside it, with nothing in common."""
    loading_bytes = export.session_bytes(rows) + extra_bytes
    return max(0, loading_bytes + min(_resident_bytes(export, rows) + max(0, extra_bytes), loading_bytes))


def _resident_bytes(export: Export, rows: int) -> int:
    """Return what a session needs while it answers. It may need more while it loads."""
    peak_bytes, estimate = export.session_bytes(rows), export.memory
    if not estimate:
        return peak_bytes
    return estimate.held_bytes + (rows if export.signature.batches else 1) * estimate.row_bytes
