"""Registers the ops of multi-agent Q-learning (`ops/`), with an estimate of each one's FLOPs.

An op with `engine="plain"` runs without torch, and one with `log=True` gets the task's log on disk. The param
`copies` is the number of parallel episodes.
"""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import Arguments, Op, Workload, one_step, steps_from_params
from fog_learning.core.op_table import ops_named

_OPS_PACKAGE: Final = "fog_learning.research.marl.ops"
ESTIMATE_PASSES: Final = 2.0
"""The cost of computing a batch's Q-values, in forward passes: the network and its target network."""
UPDATE_PASSES: Final = 4.0
"""The cost of a full update, in forward passes: those two, and two more for the backward pass."""
ENVIRONMENT_STEP_FLOPS: Final = 1000.0
"""The assumed cost of one agent's step in one episode."""


def _flops_from_params(workload: Workload, params: Arguments) -> float:
    """Return the FLOPs that the task has passed as `cost`, because they depend on the method's settings."""
    return float(params.get("cost", 0.0))


OPS: Final = (
    *ops_named("init"),
    Op(name="own_start", function=f"{_OPS_PACKAGE}.q_network:own_start", family="train"),
    Op(name="move_start", function=f"{_OPS_PACKAGE}.reptile:move_start", family="average", engine="plain"),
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
    Op(
        name="recall",
        function=f"{_OPS_PACKAGE}.replay:recall",
        family="other",
        engine="plain",
        flops=_flops_from_params,
        log=True,
    ),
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
    Op(
        name="add_errors",
        function=f"{_OPS_PACKAGE}.td_error:add_errors",
        family="average",
        engine="plain",
        flops=lambda workload, _: workload.batch_size * workload.slots,
    ),
    Op(
        name="mix",
        function=f"{_OPS_PACKAGE}.mixing:mix",
        family="train",
        flops=lambda workload, params: UPDATE_PASSES * workload.batch_size * _flops_from_params(workload, params),
    ),
)
SHARING_OPS: Final = ops_named("accumulate_all", "mean")
