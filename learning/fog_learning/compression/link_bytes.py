"""Estimated bytes of a coded update and of a coded model, for placement and for the formula of a job's traffic."""

from __future__ import annotations

from collections.abc import Sequence

from fog_learning.core.costs.codec_sizes import LOCAL_SHARE, payload_bytes
from fog_learning.core.costs.demands import value_bytes
from fog_learning.job.blocks import shared_blocks
from fog_learning.job.scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec


def link_bytes(job: JobFile, spec: ModelSpec, updates: int, layers: Sequence[str] = ()) -> tuple[float, float] | None:
    """(up, down) of one node in a round of so many updates; None if the job names no codecs. layers: blocks that travel; empty: all.

    A union counts the positions that each sender chooses as independent, which overstates it.
    """
    up, down = (None, None) if job.compression is None else (job.compression.up_scheme, job.compression.down_scheme)
    if up is None or down is None:
        return None
    shared = shared_blocks(layers, tensors := spec.parameter_shapes())
    shapes = [shape for name, shape in tensors.items() if name.split(".")[0] in shared]
    if down.codec == "union":
        own = up.amount * (LOCAL_SHARE if up.codec == "tcs" else 1.0)
        down = Scheme("union", 1 - (1 - up.amount + own) * (1 - own) ** max(1, updates))
    return float(payload_bytes(up, shapes, value_bytes(job))), float(payload_bytes(down, shapes, value_bytes(job)))
