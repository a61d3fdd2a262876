"""The ops of this package, one row each. Importing the table imports no torch; backends run ops (fog_learning.core.backend).

An op leaves its inputs unchanged, unless the docstring of its function says `in place`; a graph serves one backward. The refs and
numbers that go in and out stand in the tables of the modules that run the ops. A method that brings ops of its own names their rows in its descriptor (`Method.ops`); they need no entry here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from fog_learning.core.op import Op, adapting, coding, combined, counted_steps, one_step, share, touch

__all__ = ["OPS", "Op", "rows"]

_ROWS: Final = (
    Op(name="init", function="fog_learning.core.first_weights:init", family="train", engine="plain", strategy=True),
    Op(
        name="train",
        function="fog_learning.training.ops:train",
        trial="fog_learning.training.ops:try_train",
        family="train",
        flops=lambda work, numbers: 3.0 * work.batch * counted_steps(numbers),
        steps=counted_steps,
    ),
    Op(name="track", function="fog_learning.training.ops:track", family="train"),
    Op(
        name="evaluate",
        function="fog_learning.training.ops:evaluate",
        family="evaluate",
        flops=lambda work, numbers: work.forward * work.test_examples,
    ),
    Op(
        name="evaluate_local",
        function="fog_learning.training.ops:evaluate_local",
        family="evaluate",
        tells="rating",
        flops=lambda work, numbers: work.batch,
    ),
    Op(name="adapt", function="fog_learning.training.adaptation:adapt", family="train", flops=adapting),
    Op(
        name="evaluate_adapted",
        function="fog_learning.training.adaptation:evaluate_adapted",
        family="evaluate",
        tells="rating",
        flops=lambda work, numbers: adapting(work, numbers) + work.batch,
    ),
    Op(name="accumulate", function="fog_learning.strategies.fedavg:accumulate", family="average", engine="plain"),
    Op(
        name="accumulate_all",
        function="fog_learning.strategies.fedavg:accumulate_all",
        family="average",
        engine="plain",
        flops=lambda work, numbers: touch(work, numbers) * float(numbers["updates"]),
    ),
    Op(name="mean", function="fog_learning.strategies.fedavg:mean", family="average", engine="plain"),
    Op(name="vet", function="fog_learning.strategies.validation:vet", family="average", engine="plain"),
    Op(
        name="combine",
        function="fog_learning.strategies.robust:combine",
        family="average",
        engine="plain",
        flops=lambda work, numbers: combined(work.parameters, float(numbers["updates"]), str(numbers["rule"])),
    ),
    Op(name="server_opt", function="fog_learning.strategies.server_optimizers:server_opt", family="average", engine="plain"),
    Op(name="aggregate", function="fog_learning.strategies.custom:aggregate", family="average", engine="plain", strategy=True),
    Op(name="grant", function="fog_learning.protocols.rounds.granting:grant_all", family="other", engine="plain", flops=lambda work, numbers: 0.0),
    Op(name="difference", function="fog_learning.protocols.buffered.ops:difference", family="train", engine="plain"),
    Op(
        name="advance",
        function="fog_learning.protocols.buffered.ops:advance",
        family="average",
        engine="plain",
        flops=lambda work, numbers: (
            touch(work, numbers) * (1.0 + float(numbers["updates"]))
            + (0.0 if numbers["rule"] == "mean" else combined(work.parameters, float(numbers["updates"]), str(numbers["rule"])))
        ),
    ),
    Op(name="first_reference", function="fog_learning.compression.ops:first_reference", family="train", engine="plain", strategy=True),
    Op(name="code_change", function="fog_learning.compression.ops:code_change", family="average", engine="plain", flops=coding),
    Op(name="follow_changes", function="fog_learning.compression.ops:follow_changes", family="average", engine="plain"),
    Op(name="bind_changes", function="fog_learning.compression.ops:bind_changes", family="average", engine="plain"),
    Op(name="code_update", function="fog_learning.compression.ops:code_update", family="average", engine="plain", flops=coding),
    Op(name="accumulate_coded", function="fog_learning.compression.ops:accumulate_coded", family="average", engine="plain"),
    Op(name="apply_sum", function="fog_learning.compression.ops:apply_sum", family="average", engine="plain"),
    Op(name="expand_update", function="fog_learning.compression.ops:expand_update", family="average", engine="plain"),
    Op(name="pair", function="fog_learning.protocols.tree.ops.consensus:pair", family="consensus", engine="plain"),
    Op(name="mix", function="fog_learning.protocols.tree.ops.consensus:mix", family="consensus", engine="plain"),
    Op(name="public_pair", function="fog_learning.protocols.tree.ops.public_copies:public_pair", family="consensus", engine="plain", flops=coding),
    Op(name="public_mix", function="fog_learning.protocols.tree.ops.public_copies:public_mix", family="consensus", engine="plain", flops=coding),
    Op(name="settle", function="fog_learning.protocols.tree.ops.consensus:settle", family="consensus", engine="plain"),
    Op(name="join", function="fog_learning.protocols.tree.ops.consensus:join", family="consensus", engine="plain"),
    Op(name="sketch", function="fog_learning.protocols.tree.ops.consensus:sketch", family="consensus", engine="plain"),
    Op(name="spread", function="fog_learning.protocols.tree.ops.consensus:spread", family="consensus", engine="plain"),
    Op(name="split_init", function="fog_learning.methods.fcddt.ops:split_init", family="split"),
    Op(
        name="front_forward",
        function="fog_learning.methods.fcddt.ops:front_forward",
        trial="fog_learning.methods.fcddt.ops:try_front",
        family="split",
        flops=lambda work, numbers: work.segment(0),
    ),
    Op(name="front_head", function="fog_learning.methods.fcddt.ops:front_head", family="split", flops=lambda work, numbers: 3.0 * work.segment(2)),
    Op(
        name="front_backward",
        function="fog_learning.methods.fcddt.ops:front_backward",
        family="split",
        flops=lambda work, numbers: 2.0 * work.segment(0),
        steps=one_step,
    ),
    Op(
        name="front_step",
        function="fog_learning.methods.fcddt.ops:front_step",
        family="split",
        flops=lambda work, numbers: 2.0 * work.segment(0),
        steps=one_step,
    ),
    Op(
        name="trunk_step",
        function="fog_learning.methods.fcddt.ops:trunk_step",
        family="split",
        flops=lambda work, numbers: 2.0 * work.segment(1) * work.slots * share(numbers),
        steps=share,
    ),
    Op(
        name="trunk_forward",
        function="fog_learning.methods.fcddt.ops:trunk_forward",
        family="split",
        flops=lambda work, numbers: work.segment(1) * work.slots,
    ),
    Op(
        name="trunk_backward",
        function="fog_learning.methods.fcddt.ops:trunk_backward",
        family="split",
        flops=lambda work, numbers: work.segment(1) * work.slots,
        steps=one_step,
    ),
    Op(
        name="trunk_gradients",
        function="fog_learning.methods.fcddt.ops:trunk_gradients",
        family="split",
        flops=lambda work, numbers: work.segment(1) * work.slots * share(numbers),
    ),
    Op(
        name="trunk_update",
        function="fog_learning.methods.fcddt.ops:trunk_update",
        family="split",
        flops=lambda work, numbers: work.segment(1) * work.slots * share(numbers) + touch(work, numbers),
    ),
    # trunk_update counts the optimiser step of all weights
    Op(name="split_apply", function="fog_learning.methods.fcddt.ops:split_apply", family="split", flops=lambda work, numbers: 0.0),
    Op(name="split_mean", function="fog_learning.methods.fcddt.ops:split_mean", family="split"),
    Op(name="split_join", function="fog_learning.methods.fcddt.ops:split_join", family="split"),
    Op(
        name="branch_init",
        function="fog_learning.protocols.vertical.ops.training:branch_init",
        trial="fog_learning.protocols.vertical.ops.training:try_branch",
        family="split",
    ),
    Op(
        name="branch_forward",
        function="fog_learning.protocols.vertical.ops.training:branch_forward",
        family="split",
        flops=lambda work, numbers: work.segment(0),
    ),
    Op(
        name="branch_held",
        function="fog_learning.protocols.vertical.ops.training:branch_held",
        family="evaluate",
        flops=lambda work, numbers: work.segment(0),
    ),
    Op(name="align", function="fog_learning.protocols.vertical.ops.training:align", family="split"),
    Op(name="segment_init", function="fog_learning.protocols.vertical.ops.training:segment_init", family="split"),
    Op(
        name="segment_forward",
        function="fog_learning.protocols.vertical.ops.training:segment_forward",
        family="split",
        flops=lambda work, numbers: work.segment(1 + int(numbers["segment"])),
    ),
    Op(
        name="segment_loss",
        function="fog_learning.protocols.vertical.ops.training:segment_loss",
        family="split",
        flops=lambda work, numbers: (3.0 - float(numbers.get("defer", 0))) * work.segment(1 + int(numbers["segment"])),
        steps=one_step,
    ),
    Op(
        name="segment_step",
        function="fog_learning.protocols.vertical.ops.training:segment_step",
        family="split",
        flops=lambda work, numbers: (2.0 - float(numbers.get("defer", 0))) * work.segment(1 + int(numbers.get("segment", -1))),
        steps=one_step,
    ),
    Op(
        name="segment_update",
        function="fog_learning.protocols.vertical.ops.training:segment_update",
        family="split",
        flops=lambda work, numbers: work.segment(1 + int(numbers["segment"])),
    ),
    Op(name="resize_junction", function="fog_learning.protocols.vertical.ops.training:resize_junction", family="split"),
    Op(
        name="joint_rate",
        function="fog_learning.protocols.vertical.ops.evaluation:joint_rate",
        family="evaluate",
        flops=lambda work, numbers: ((sum(work.segments) or work.forward) + (work.slots - 1) * sum(work.segments[:1])) * work.test_examples,
    ),
    Op(
        name="joint_whole",
        function="fog_learning.protocols.vertical.ops.training:joint_whole",
        family="split",
        result="fog_learning.protocols.vertical.ops.training:result_shapes",
    ),
    Op(name="sample_rows", function="fog_learning.protocols.offload.sharing.ops:sample_rows", family="other"),
    Op(name="check_samples", function="fog_learning.protocols.offload.sharing.ops:check_samples", family="other"),
    Op(name="share_rows", function="fog_learning.protocols.offload.sharing.ops:share_rows", family="other", rows=True),
    Op(name="receive_rows", function="fog_learning.protocols.offload.movement.row_ops:receive_rows", family="other", rows=True),
    Op(name="check_rows", function="fog_learning.protocols.offload.movement.row_ops:check_rows", family="other"),
    Op(name="plan_rows", function="fog_learning.protocols.offload.movement.planner_ops:plan_rows", family="other", engine="plain", rows=True),
    Op(
        name="train_interval",
        function="fog_learning.protocols.offload.movement.row_ops:train_interval",
        family="train",
        flops=lambda work, numbers: 3.0 * work.forward * float(numbers["rows"]),
        steps=one_step,
    ),
    Op(
        name="samples",
        function="fog_learning.methods.centralized.ops:samples",
        trial="fog_learning.methods.centralized.ops:try_samples",
        family="other",
    ),
    Op(
        name="train_union",
        function="fog_learning.methods.centralized.ops:train_union",
        family="train",
        flops=lambda work, numbers: 3.0 * work.batch * work.slots * counted_steps(numbers),
        steps=counted_steps,
    ),
)

OPS: Final[Mapping[str, Op]] = {row.name: row for row in _ROWS}


def rows(*names: str) -> tuple[Op, ...]:
    """The rows of these ops, for a descriptor. KeyError for an unknown name."""
    return tuple(OPS[name] for name in names)


GRANT: Final = "grant"
