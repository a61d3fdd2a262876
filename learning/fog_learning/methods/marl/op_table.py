"""Registers the ops (see `ops/`) of multi-agent Q-learning.

Each entry gives the op's function, its label in telemetry (`family`), and for the simulator and placement an estimate
of its FLOPs. `workload.forward` and `workload.batch` are the FLOPs of a forward pass of one observation and of one
batch, and `workload.slots` is the number of agents. The param `copies` is the number of parallel episodes. `steps`
counts an op's optimiser steps. An op with `engine="plain"` runs without torch. With `log=True`, an op can access the
file that holds the calling agent's replay buffer.
"""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import Arguments, Op, Workload, one_step, steps_from_params
from fog_learning.core.op_table import ops_named

_OPS_PACKAGE: Final = "fog_learning.methods.marl.ops"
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
    Op(name="own_start", function=f"{_OPS_PACKAGE}.q_network:own_start", family="train"),
    # Meta-learning: move the initial weights towards the learned ones.
    Op(name="move_start", function=f"{_OPS_PACKAGE}.reptile:move_start", family="average", engine="plain"),
    # Check that the environment can be opened, before the job starts.
    Op(
        name="try_world",
        function=f"{_OPS_PACKAGE}.playing:try_world",
        family="other",
        engine="plain",
        flops=_flops_from_params,
    ),
    Op(
        name="begin_episodes",
        function=f"{_OPS_PACKAGE}.playing:begin_episodes",
        family="other",
        engine="plain",
        flops=_flops_from_params,
    ),
    Op(
        name="step_episodes",
        function=f"{_OPS_PACKAGE}.playing:step_episodes",
        family="other",
        engine="plain",
        flops=_flops_from_params,
    ),
    # Load the replay buffer.
    Op(
        name="recall",
        function=f"{_OPS_PACKAGE}.replay:recall",
        family="other",
        engine="plain",
        flops=_flops_from_params,
        log=True,
    ),
    # Append a round's transitions to the replay buffer.
    Op(
        name="remember",
        function=f"{_OPS_PACKAGE}.replay:remember",
        family="other",
        engine="plain",
        flops=_flops_from_params,
        log=True,
    ),
    Op(
        name="act",
        function=f"{_OPS_PACKAGE}.q_network:act",
        family="evaluate",
        flops=lambda workload, params: workload.forward * float(params["copies"]),
    ),
    # Compute an agent's Q-values for a batch.
    Op(
        name="estimate",
        function=f"{_OPS_PACKAGE}.q_network:estimate",
        family="train",
        flops=lambda workload, params: ESTIMATE_PASSES * workload.batch,
    ),
    Op(
        name="learn",
        function=f"{_OPS_PACKAGE}.q_network:learn",
        family="train",
        flops=lambda workload, params: UPDATE_PASSES * workload.batch,
        steps=one_step,
    ),
    Op(
        name="learn_alone",
        function=f"{_OPS_PACKAGE}.q_network:learn_alone",
        family="train",
        flops=lambda workload, params: UPDATE_PASSES * workload.batch * steps_from_params(params),
        steps=steps_from_params,
    ),
    # Value decomposition: sum the agents' temporal-difference errors.
    Op(
        name="add_errors",
        function=f"{_OPS_PACKAGE}.td_error:add_errors",
        family="average",
        engine="plain",
        flops=lambda workload, _: workload.batch_size * workload.slots,
    ),
    # QMIX: train the network that combines the agents' Q-values.
    Op(
        name="mix",
        function=f"{_OPS_PACKAGE}.mixing:mix",
        family="train",
        flops=lambda workload, params: UPDATE_PASSES * workload.batch_size * _flops_from_params(workload, params),
    ),
)
SHARING_OPS: Final = ops_named("accumulate_all", "mean")
"""The ops that average the agents' networks, in a job whose agents share one."""
