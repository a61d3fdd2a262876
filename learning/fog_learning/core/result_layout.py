"""The layout of the tensors in a job's result, as workers and the coordinator compute it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from fog_common.wire.tensors import layout
from fog_learning.core.registry import plan_of
from fog_learning.job.blocks import shared_blocks
from fog_learning.job.sections import JobFile


def shared_layout(job: JobFile, tensors: Mapping[str, tuple[str, Iterable[int]]]) -> str:
    """Layout of the blocks that the job's result has. tensors: name -> (type, shape) of the whole model."""
    method, plan = plan_of(job)
    shared = shared_blocks(method.shared(plan), tensors)
    return layout((name, *form) for name, form in tensors.items() if name.split(".")[0] in shared)
