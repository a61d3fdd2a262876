"""The rows of the ops in `ops.py`."""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import one_step, share, touch
from fog_learning.core.op_table import op_at, rows

OPS: Final = (
    op_at("research.fcddt.ops:front_evaluate", "evaluate", tells="rating", flops=lambda work, numbers: work.segment(0) + work.segment(2)),
    op_at("research.fcddt.ops:trunk_evaluate", "evaluate", flops=lambda work, numbers: work.segment(1)),
    op_at("research.fcddt.ops:split_init", "split"),
    op_at("research.fcddt.ops:front_forward", "split", trial="try_front", flops=lambda work, numbers: work.segment(0)),
    op_at("research.fcddt.ops:front_head", "split", flops=lambda work, numbers: 3.0 * work.segment(2)),
    op_at("research.fcddt.ops:front_backward", "split", flops=lambda work, numbers: 2.0 * work.segment(0), steps=one_step),
    op_at("research.fcddt.ops:front_step", "split", flops=lambda work, numbers: 2.0 * work.segment(0), steps=one_step),
    op_at("research.fcddt.ops:trunk_step", "split", flops=lambda work, numbers: 2.0 * work.segment(1) * work.slots * share(numbers), steps=share),
    op_at("research.fcddt.ops:trunk_forward", "split", flops=lambda work, numbers: work.segment(1) * work.slots),
    op_at("research.fcddt.ops:trunk_backward", "split", flops=lambda work, numbers: work.segment(1) * work.slots, steps=one_step),
    op_at("research.fcddt.ops:trunk_gradients", "split", flops=lambda work, numbers: work.segment(1) * work.slots * share(numbers)),
    op_at(
        "research.fcddt.ops:trunk_update", "split", flops=lambda work, numbers: work.segment(1) * work.slots * share(numbers) + touch(work, numbers)
    ),
    # trunk_update counts the optimiser step of all weights
    op_at("research.fcddt.ops:split_apply", "split", flops=lambda work, numbers: 0.0),
    op_at("research.fcddt.ops:split_mean", "split"),
    op_at("research.fcddt.ops:split_join", "split"),
    *rows("evaluate"),
)
