"""Registers the ops (named tensor computations, see `ops.py`) of decomposed training, a form of split learning.

The model is cut into a front on each node with data, a trunk on one other node, and optionally a tail, the last layers,
which run beside the front and compute the loss. Each entry gives the op's function, its label in telemetry, and for the
simulator and placement an estimate of its FLOPs.

`workload.segment(n)` is the cost of one batch's forward pass through the front (0), the trunk (1) or the tail (2). The
gradient of the inputs and that of the weights each cost the same again. `workload.slots` is the number of fronts, and
`steps` says how many training steps one run counts as. `tells="rating"` marks an op that reveals evaluation results,
which a node's privacy policy may withhold.
"""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import one_step, row_fraction, weight_pass_flops
from fog_learning.core.op_table import op_from_function, ops_named

OPS: Final = (
    op_from_function(
        "methods.fcddt.ops:front_evaluate",
        "evaluate",
        tells="rating",
        flops=lambda workload, params: workload.segment(0) + workload.segment(2),
    ),
    op_from_function(
        "methods.fcddt.ops:trunk_evaluate", "evaluate", flops=lambda workload, params: workload.segment(1)
    ),
    op_from_function("methods.fcddt.ops:split_init", "split"),
    op_from_function(
        "methods.fcddt.ops:front_forward",
        "split",
        dry_run="try_front",  # the function that tries this op before a job starts
        flops=lambda workload, params: workload.segment(0),
    ),
    op_from_function("methods.fcddt.ops:front_head", "split", flops=lambda workload, params: 3.0 * workload.segment(2)),
    op_from_function(
        "methods.fcddt.ops:front_backward",
        "split",
        flops=lambda workload, params: 2.0 * workload.segment(0),
        steps=one_step,
    ),
    op_from_function(
        "methods.fcddt.ops:front_step",
        "split",
        flops=lambda workload, params: 2.0 * workload.segment(0),
        steps=one_step,
    ),
    # The trunk's backward pass comes in two halves. `trunk_step` and `trunk_backward` compute the gradient of the
    # inputs, and `trunk_gradients` or `trunk_update` that of the weights. `row_fraction` is the share of the step's
    # examples that one run handles.
    op_from_function(
        "methods.fcddt.ops:trunk_step",
        "split",
        flops=lambda workload, params: 2.0 * workload.segment(1) * workload.slots * row_fraction(params),
        steps=row_fraction,
    ),
    op_from_function(
        "methods.fcddt.ops:trunk_forward", "split", flops=lambda workload, params: workload.segment(1) * workload.slots
    ),
    op_from_function(
        "methods.fcddt.ops:trunk_backward",
        "split",
        flops=lambda workload, params: workload.segment(1) * workload.slots,
        steps=one_step,
    ),
    op_from_function(
        "methods.fcddt.ops:trunk_gradients",
        "split",
        flops=lambda workload, params: workload.segment(1) * workload.slots * row_fraction(params),
    ),
    op_from_function(
        "methods.fcddt.ops:trunk_update",
        "split",
        flops=lambda workload, params: (
            workload.segment(1) * workload.slots * row_fraction(params) + weight_pass_flops(workload, params)
        ),
    ),
    # This costs nothing, because `weight_pass_flops` in trunk_update covers the optimiser step of all weights.
    op_from_function("methods.fcddt.ops:split_apply", "split", flops=lambda workload, params: 0.0),
    op_from_function("methods.fcddt.ops:split_mean", "split"),
    op_from_function("methods.fcddt.ops:split_join", "split"),
    *ops_named("evaluate"),  # the op that all methods share for evaluating a full model
)
