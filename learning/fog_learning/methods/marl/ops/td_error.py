"""The team's temporal-difference error in value decomposition (Sunehag et al. 2018, section 3).

The team's value is Q = Σ q_i, where q_i is agent i's value of its chosen action. With the reward r, the discount γ and
the target networks' values q'_i for the next observation, the error of a transition is δ = r + γ Σ max q'_i - Σ q_i.
That is a sum of one term for each agent, of which the first includes r. B is the batch size.

This module does not import torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any

import numpy as np

from fog_learning.core.array_backend import JobBackend
from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.methods.marl.ops.payloads import unpack_array


def squared_td_error(error_terms: Sequence[Array]) -> tuple[float, Array]:
    """Add the terms (B,) in their order, and return the mean squared error and dloss/dq (B,)."""
    error = reduce(np.add, error_terms)
    return float(np.square(error).mean()), (error * -2) * (error.dtype.type(1) / len(error))


def add_errors(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Add up the agents' error terms (B,), and report the batch's loss.

    The input `argument` has the terms in the order of the agents' numbers (slots). The output `result` has dloss/dq for
    each agent, which is the same for all.
    """
    train = backend.job.train
    error_terms = [
        unpack_array(content, train.dtype, (train.batch_size,), f"the values of agent-{slot}")
        for slot, content in enumerate(inputs["argument"])
    ]
    loss, q_gradients = squared_td_error(error_terms)
    return {"result": (q_gradients.tobytes(),) * len(error_terms)}, {"loss": loss}
