"""Registers the ops (named tensor computations, see `ops/`) of vertical federated learning.

Each source, a node with some features of every example, runs a branch: its own copy of the model's first layers. The
shared layers after them form one or more segments. Each entry gives the op's function, its label in telemetry, and for
the simulator and placement an estimate of its FLOPs. `steps` says how many training steps one run counts as.

`workload.segment(0)` is the cost of one batch's forward pass through a branch, and higher numbers are the shared
segments. The gradient of the inputs and that of the weights each cost the same again, and the param `defer` leaves the
latter to `segment_update`. `workload.slots` is the number of sources.

`align` matches the sources' examples by id, `branch_held` computes the features of held-out examples, `joint_rate`
evaluates the model, and `joint_whole` assembles it.
"""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import Arguments, Workload, one_step
from fog_learning.core.op_table import op_from_function


def _evaluation_flops(workload: Workload, params: Arguments) -> float:
    one_source_flops = sum(workload.segments) or workload.forward
    other_branches_flops = (workload.slots - 1) * sum(workload.segments[:1])
    return (one_source_flops + other_branches_flops) * workload.test_examples


OPS: Final = (
    op_from_function("research.vertical.ops.training:branch_init", "split", dry_run="try_branch"),
    op_from_function(
        "research.vertical.ops.training:branch_forward", "split", flops=lambda workload, params: workload.segment(0)
    ),
    op_from_function(
        "research.vertical.ops.training:branch_held", "evaluate", flops=lambda workload, params: workload.segment(0)
    ),
    op_from_function("research.vertical.ops.training:align", "split"),
    op_from_function("research.vertical.ops.training:segment_init", "split"),
    op_from_function(
        "research.vertical.ops.training:segment_forward",
        "split",
        flops=lambda workload, params: workload.segment(1 + int(params["segment"])),
    ),
    op_from_function(
        "research.vertical.ops.training:segment_loss",
        "split",
        flops=lambda workload, params: (
            (3.0 - float(params.get("defer", 0))) * workload.segment(1 + int(params["segment"]))
        ),
        steps=one_step,
    ),
    op_from_function(
        "research.vertical.ops.training:segment_step",
        "split",
        flops=lambda workload, params: (
            (2.0 - float(params.get("defer", 0))) * workload.segment(1 + int(params.get("segment", -1)))
        ),
        steps=one_step,
    ),
    op_from_function(
        "research.vertical.ops.training:segment_update",
        "split",
        flops=lambda workload, params: workload.segment(1 + int(params["segment"])),
    ),
    op_from_function(
        "research.vertical.ops.evaluation:joint_rate",
        "evaluate",
        flops=_evaluation_flops,
    ),
    op_from_function(
        "research.vertical.ops.training:joint_whole",
        "split",
        result="fog_learning.research.vertical.ops.training:result_shapes",
    ),
)
