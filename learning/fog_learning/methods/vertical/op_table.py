"""Registers the ops (see `ops/`) of vertical federated learning.

`steps` says how many training steps one run counts as, and `dry_run` names a function that tries the op before a job
starts.

`workload.segment(0)` is the cost of one batch's forward pass through a branch, and higher numbers are the shared
segments. The gradient of the inputs and that of the weights each cost the same again. If the param `defer` is 1, the
latter is left to `segment_update`.
"""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import Arguments, Workload, one_step
from fog_learning.core.op_table import op_from_function


def _evaluation_flops(workload: Workload, params: Arguments) -> float:
    """Count one branch for each source (`workload.slots`), and the shared segments once.

    `workload.segments` holds the forward FLOPs of one example in each, and `workload.forward` those in the whole model.
    """
    one_source_flops = sum(workload.segments) or workload.forward
    other_branches_flops = (workload.slots - 1) * sum(workload.segments[:1])
    return (one_source_flops + other_branches_flops) * workload.test_examples


OPS: Final = (
    op_from_function("methods.vertical.ops.training:branch_init", "split", dry_run="try_branch"),
    op_from_function(
        "methods.vertical.ops.training:branch_forward", "split", flops=lambda workload, params: workload.segment(0)
    ),
    # Computes the features of held-out examples.
    op_from_function(
        "methods.vertical.ops.training:branch_held", "evaluate", flops=lambda workload, params: workload.segment(0)
    ),
    op_from_function("methods.vertical.ops.training:align", "split"),  # matches the sources' examples by id
    op_from_function("methods.vertical.ops.training:segment_init", "split"),
    op_from_function(
        "methods.vertical.ops.training:segment_forward",
        "split",
        flops=lambda workload, params: workload.segment(1 + int(params["segment"])),
    ),
    op_from_function(
        "methods.vertical.ops.training:segment_loss",  # the forward pass and both gradients
        "split",
        flops=lambda workload, params: (
            (3.0 - float(params.get("defer", 0))) * workload.segment(1 + int(params["segment"]))
        ),
        steps=one_step,
    ),
    op_from_function(
        "methods.vertical.ops.training:segment_step",  # both gradients; without `segment`, those of a branch
        "split",
        flops=lambda workload, params: (
            (2.0 - float(params.get("defer", 0))) * workload.segment(1 + int(params.get("segment", -1)))
        ),
        steps=one_step,
    ),
    op_from_function(
        "methods.vertical.ops.training:segment_update",
        "split",
        flops=lambda workload, params: workload.segment(1 + int(params["segment"])),
    ),
    op_from_function(
        "methods.vertical.ops.evaluation:joint_rate",  # evaluates the model
        "evaluate",
        flops=_evaluation_flops,
    ),
    op_from_function(
        "methods.vertical.ops.training:joint_whole",  # assembles the model, which is the job's result
        "split",
        result="fog_learning.methods.vertical.ops.training:result_shapes",  # gives the shapes of its tensors
    ),
)
