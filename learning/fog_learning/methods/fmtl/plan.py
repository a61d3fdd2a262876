"""The settings of federated multi-task learning with MOCHA (Smith et al. 2017), as a user writes them in a job file.

Each node learns its own linear model by dual ascent. W is the matrix of all these models, and Ω is a learned matrix
that couples them.
"""

from __future__ import annotations

from fog_common.wire.types import StrictStruct
from fog_learning.job.sections import Count, NonNegative, Positive


class MultiTaskPlan(StrictStruct, kw_only=True):
    """Keys of the `method` section."""

    coupling: Positive = 0.1
    """The weight of the term tr(W Ω Wᵀ), which couples the nodes' models, relative to the sum of the losses of all
    examples. A larger value makes the models smaller and more alike. Tune it in factors of ten.
    """
    ridge: NonNegative = 0.0
    """The weight of the L2 penalty, which shrinks each model independently."""
    local_steps: Count = 16
    """The number of dual ascent steps that each node takes in a round, each on `train.batch_size` examples."""
    work_s: Positive | None = None
    """How many seconds a node should compute in a round, judged by its speed in the previous round. A slow node then
    takes fewer steps, but at least one. If it is left out, every node takes `local_steps` steps.
    """
    relate_every: Count = 10
    """The number of rounds between updates of Ω, the matrix that describes how the nodes' tasks are related."""
