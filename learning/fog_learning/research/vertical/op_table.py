"""The rows of the ops in `ops/`."""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import one_step
from fog_learning.core.op_table import op_at

OPS: Final = (
    op_at("research.vertical.ops.training:branch_init", "split", trial="try_branch"),
    op_at("research.vertical.ops.training:branch_forward", "split", flops=lambda work, numbers: work.segment(0)),
    op_at("research.vertical.ops.training:branch_held", "evaluate", flops=lambda work, numbers: work.segment(0)),
    op_at("research.vertical.ops.training:align", "split"),
    op_at("research.vertical.ops.training:segment_init", "split"),
    op_at("research.vertical.ops.training:segment_forward", "split", flops=lambda work, numbers: work.segment(1 + int(numbers["segment"]))),
    op_at(
        "research.vertical.ops.training:segment_loss",
        "split",
        flops=lambda work, numbers: (3.0 - float(numbers.get("defer", 0))) * work.segment(1 + int(numbers["segment"])),
        steps=one_step,
    ),
    op_at(
        "research.vertical.ops.training:segment_step",
        "split",
        flops=lambda work, numbers: (2.0 - float(numbers.get("defer", 0))) * work.segment(1 + int(numbers.get("segment", -1))),
        steps=one_step,
    ),
    op_at("research.vertical.ops.training:segment_update", "split", flops=lambda work, numbers: work.segment(1 + int(numbers["segment"]))),
    op_at(
        "research.vertical.ops.evaluation:joint_rate",
        "evaluate",
        flops=lambda work, numbers: ((sum(work.segments) or work.forward) + (work.slots - 1) * sum(work.segments[:1])) * work.test_examples,
    ),
    op_at("research.vertical.ops.training:joint_whole", "split", result="fog_learning.research.vertical.ops.training:result_shapes"),
)
