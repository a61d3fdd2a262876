"""The outer step of the meta-learning algorithm Reptile (Nichol et al. 2018, algorithm 1), for multi-agent Q-learning.

A trial (an inner loop) learns one variant of the environment from the start weights, which then move towards its
result. The method is of first order, so no gradient passes through a trial's updates. This module does not import
torch.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fog_learning.core.array_backend import JobBackend
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.methods.marl.plan import team_settings_of


def move_start(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return `start` + step · (`weights` − `start`) as the new `start`. `weights` is the trial's result.

    Arrays that are not floats, such as counters and masks, stay as they are. The new `start` is read-only, so that the
    next trial updates a copy.
    """
    reptile_settings = team_settings_of(backend.job).meta
    trial_weights = inputs["weights"]
    assert reptile_settings is not None

    def interpolate(start: Array, end: Array) -> Array:
        if start.dtype.kind != "f":
            return start
        # An unchanged value is kept exactly, even an infinite one, for which the formula would give NaN.
        return np.where(start == end, start, start + reptile_settings.step * (end - start))

    new_start = {name: interpolate(array, trial_weights[name]) for name, array in inputs["start"].items()}
    return {"start": Arrays(new_start, frozen=True)}, {}
