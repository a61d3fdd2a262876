"""The team's temporal-difference error in value decomposition (Sunehag et al. 2018, section 3). Imports no torch.

With Q = Σ q_i the error of a transition is δ = r + γ Σ max q'_i - Σ q_i: the sum of one part for each agent, the first of which includes r.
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
from fog_learning.research.marl.ops.payloads import unpack_array


def squared_td_error(error_terms: Sequence[Array]) -> tuple[float, Array]:
    """(loss, dloss/dq (B,)) for the mean squared error whose parts, (B,) each, are added in this order."""
    error = reduce(np.add, error_terms)
    return float(np.square(error).mean()), (error * -2) * (error.dtype.type(1) / len(error))


def add_errors(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """argument: each slot's part of the error, (B,). result: dloss/dq for each slot, the same for all. loss: of the batch."""
    train = backend.job.train
    error_terms = [
        unpack_array(content, train.dtype, (train.batch_size,), f"the values of agent-{slot}")
        for slot, content in enumerate(inputs["argument"])
    ]
    loss, q_gradients = squared_td_error(error_terms)
    return {"result": (q_gradients.tobytes(),) * len(error_terms)}, {"loss": loss}
