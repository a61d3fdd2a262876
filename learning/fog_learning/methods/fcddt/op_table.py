"""Registers the ops of `fcddt` (see `ops/`), each with an estimate of its FLOPs for the simulator.

The gradient of a part's inputs and that of its weights each cost as much as its forward pass. For a step's last
micro-batch, the latter is left to `trunk_update`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fog_learning.core.op import Arguments, Op, Workload, no_step, weight_pass_flops
from fog_learning.core.op_table import op_from_function, ops_named

Flops = Callable[[Workload, Arguments], float]


def _share(params: Arguments) -> float:
    return 1 / float(params.get("count", 1))


def _front_flops(passes: float, part: int = 0) -> Flops:
    return lambda workload, params: passes * _share(params) * workload.segment(part % max(1, len(workload.segments)))


def _trunk_flops(passes: float, defers: bool = False) -> Flops:
    def flops(workload: Workload, params: Arguments) -> float:
        deferred = defers and int(params["index"]) + 1 == params["count"]
        return (passes - deferred) * _share(params) * workload.segment(int(params["part"])) * workload.slots

    return flops


def _update_flops(workload: Workload, params: Arguments) -> float:
    """The trunk and the stages share the cost of the optimiser step on all weights."""
    return _trunk_flops(1)(workload, params) + weight_pass_flops(workload, params) / max(1, len(workload.segments) - 2)


def _op(name: str, flops: Flops, steps: Callable[[Arguments], float] = no_step, dry_run: str = "") -> Op:
    return op_from_function(f"methods.fcddt.ops.training:{name}", "split", dry_run, flops=flops, steps=steps)


OPS: Final = (
    op_from_function(
        "methods.fcddt.ops.evaluation:front_evaluate",
        "evaluate",
        tells="rating",
        flops=lambda workload, params: _front_flops(1)(workload, params) + _front_flops(1, -1)(workload, params),
    ),
    op_from_function(
        "methods.fcddt.ops.evaluation:trunk_evaluate",
        "evaluate",
        flops=lambda workload, params: workload.segment(int(params["part"])),
    ),
    op_from_function("methods.fcddt.ops.training:split_init", "split"),
    _op("front_forward", _front_flops(1), dry_run="try_front"),
    _op("front_head", _front_flops(3, -1)),
    _op("front_backward", _front_flops(2), _share),
    _op("front_step", _front_flops(2), _share),
    _op("trunk_step", _trunk_flops(3, defers=True), _share),
    _op("trunk_forward", _trunk_flops(1)),
    _op("trunk_backward", _trunk_flops(2, defers=True), _share),
    _op("trunk_update", _update_flops),
    _op("trunk_lend", lambda workload, params: 0.0),
    _op("split_apply", lambda workload, params: 0.0),
    op_from_function("methods.fcddt.ops.training:split_mean", "split"),
    op_from_function("methods.fcddt.ops.training:split_join", "split"),
    *ops_named("evaluate"),
)
