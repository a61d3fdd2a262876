"""Registers the ops (see `ops/`) of multi-agent Q-learning.

The param `copies` is the number of parallel episodes. `steps` counts an op's optimiser steps.
"""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import Arguments, Workload, one_step, steps_from_params
from fog_learning.core.op_table import op_from_function, ops_named, plain_op

ESTIMATE_PASSES: Final = 2.0
"""The cost of computing a batch's Q-values, in forward passes: the network and its target network."""
UPDATE_PASSES: Final = 4.0
"""The cost of a full update, in forward passes: those two, and two more for the backward pass."""
ENVIRONMENT_STEP_FLOPS: Final = 1000.0
"""The assumed cost of one agent's step in one episode."""


def _flops_from_params(workload: Workload, params: Arguments) -> float:
    """Return the FLOPs that the caller has passed as `cost`, because they depend on the method's settings."""
    return float(params.get("cost", 0.0))


OPS: Final = (
    # Create a model's initial weights. `ops_named` looks up the ops that all methods share.
    *ops_named("init"),
    # Load one agent's own initial weights.
    op_from_function("methods.marl.ops.q_network:own_start", "train"),
    # Meta-learning: move the initial weights towards the learned ones.
    plain_op("methods.marl.ops.reptile:move_start", "average"),
    # Check that the environment can be opened, before the job starts.
    plain_op("methods.marl.ops.playing:try_world", "other", flops=_flops_from_params),
    plain_op("methods.marl.ops.playing:begin_episodes", "other", flops=_flops_from_params),
    plain_op("methods.marl.ops.playing:step_episodes", "other", flops=_flops_from_params),
    # Load the replay buffer.
    plain_op("methods.marl.ops.replay:recall", "other", flops=_flops_from_params, log=True),
    # Append a round's transitions to the replay buffer.
    plain_op("methods.marl.ops.replay:remember", "other", flops=_flops_from_params, log=True),
    op_from_function(
        "methods.marl.ops.q_network:act",
        "evaluate",
        flops=lambda workload, params: workload.forward * float(params["copies"]),
    ),
    # Compute an agent's Q-values for a batch.
    op_from_function(
        "methods.marl.ops.q_network:estimate", "train", flops=lambda workload, params: ESTIMATE_PASSES * workload.batch
    ),
    op_from_function(
        "methods.marl.ops.q_network:learn",
        "train",
        flops=lambda workload, params: UPDATE_PASSES * workload.batch,
        steps=one_step,
    ),
    op_from_function(
        "methods.marl.ops.q_network:learn_alone",
        "train",
        flops=lambda workload, params: UPDATE_PASSES * workload.batch * steps_from_params(params),
        steps=steps_from_params,
    ),
    # Value decomposition: sum the agents' temporal-difference errors.
    plain_op(
        "methods.marl.ops.td_error:add_errors",
        "average",
        flops=lambda workload, _: workload.batch_size * workload.slots,
    ),
    # QMIX: train the network that combines the agents' Q-values.
    op_from_function(
        "methods.marl.ops.mixing:mix",
        "train",
        flops=lambda workload, params: UPDATE_PASSES * workload.batch_size * _flops_from_params(workload, params),
    ),
)
SHARING_OPS: Final = ops_named("accumulate_all", "mean")
"""The ops that average the agents' networks, in a job whose agents share one."""
