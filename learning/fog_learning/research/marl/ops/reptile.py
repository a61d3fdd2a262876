"""The outer step of the meta-learning algorithm Reptile (Nichol et al. 2018, algorithm 1), for multi-agent Q-learning.

A trial (an inner loop) learns one variant of the environment from the start weights, which then move towards its
result. The method is of first order, so no gradient passes through a trial's updates. `move_start` is an op, a
computation that a `task` (a participant of the job) requests by name, and returns named outputs and metrics. This
module does not import torch.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fog_learning.core.array_backend import JobBackend
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.research.marl.plan import team_plan


def move_start(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return `start` + step · (`weights` − `start`) as the new `start`. Counters and masks stay as they are.

    The result is read-only, so that the next trial updates a copy.
    """
    meta = team_plan(backend.job).meta
    weights = inputs["weights"]
    assert meta is not None

    def interpolate(start: Array, end: Array) -> Array:
        if start.dtype.kind != "f":
            return start
        return np.where(start == end, start, start + meta.step * (end - start))

    new_start = {name: interpolate(array, weights[name]) for name, array in inputs["start"].items()}
    return {"start": Arrays(new_start, frozen=True)}, {}
