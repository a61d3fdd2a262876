"""The ops of this package, one row each. Importing the table imports no torch; backends run ops (fog_learning.core.backend).

An op leaves its inputs unchanged, unless the docstring of its function says `in place`; a graph serves one backward. The refs and
numbers that go in and out stand in the tables of the modules that run the ops. A method that brings ops of its own names their rows in its descriptor (`Method.ops`); they need no entry here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from fog_learning.core.op import Op, adapting, coding, combined, counted_steps, one_step, share, touch

__all__ = ["OPS", "Op", "rows"]


def _op(function: str, family: str, trial: str = "", **keys: Any) -> Op:
    """The op that is named after its function, 'MODULE:NAME' in this package. trial: a function of the same module."""
    module, _, name = f"fog_learning.{function}".partition(":")
    return Op(name=name, function=f"{module}:{name}", family=family, trial=trial and f"{module}:{trial}", **keys)


_ROWS: Final = (
    _op("core.first_weights:init", "train", engine="plain", strategy=True),
    _op("training.ops:train", "train", trial="try_train", flops=lambda work, numbers: 3.0 * work.batch * counted_steps(numbers), steps=counted_steps),
    _op("training.ops:track", "train"),
    _op("training.ops:evaluate", "evaluate", flops=lambda work, numbers: work.forward * work.test_examples),
    _op("training.ops:evaluate_local", "evaluate", tells="rating", flops=lambda work, numbers: work.batch),
    _op("training.adaptation:adapt", "train", flops=adapting),
    _op("training.adaptation:evaluate_adapted", "evaluate", tells="rating", flops=lambda work, numbers: adapting(work, numbers) + work.batch),
    _op("strategies.fedavg:accumulate", "average", engine="plain"),
    _op("strategies.fedavg:accumulate_all", "average", engine="plain", flops=lambda work, numbers: touch(work, numbers) * float(numbers["updates"])),
    _op("strategies.fedavg:mean", "average", engine="plain"),
    _op("strategies.validation:vet", "average", engine="plain"),
    _op(
        "strategies.robust:combine",
        "average",
        engine="plain",
        flops=lambda work, numbers: combined(work.parameters, float(numbers["updates"]), str(numbers["rule"])),
    ),
    _op(
        "strategies.shapley:value_updates",
        "evaluate",
        engine="plain",
        flops=lambda work, numbers: (
            float(numbers["evaluations"]) * (work.forward * work.test_examples + touch(work, numbers) * float(numbers["updates"]))
        ),
    ),
    _op("strategies.server_optimizers:server_opt", "average", engine="plain"),
    _op("strategies.custom:aggregate", "average", engine="plain", strategy=True),
    Op(name="grant", function="fog_learning.protocols.rounds.granting:grant_all", family="other", engine="plain", flops=lambda work, numbers: 0.0),
    _op("protocols.buffered.ops:difference", "train", engine="plain"),
    _op(
        "protocols.buffered.ops:advance",
        "average",
        engine="plain",
        flops=lambda work, numbers: (
            touch(work, numbers) * (1.0 + float(numbers["updates"]))
            + (0.0 if numbers["rule"] == "mean" else combined(work.parameters, float(numbers["updates"]), str(numbers["rule"])))
        ),
    ),
    _op("compression.ops:first_reference", "train", engine="plain", strategy=True),
    _op("compression.ops:code_change", "average", engine="plain", flops=coding),
    _op("compression.ops:follow_changes", "average", engine="plain"),
    _op("compression.ops:bind_changes", "average", engine="plain"),
    _op("compression.ops:code_update", "average", engine="plain", flops=coding),
    _op("compression.ops:accumulate_coded", "average", engine="plain"),
    _op("compression.ops:apply_sum", "average", engine="plain"),
    _op("compression.ops:expand_update", "average", engine="plain"),
    _op("protocols.tree.ops.consensus:pair", "consensus", engine="plain"),
    _op("protocols.tree.ops.consensus:mix", "consensus", engine="plain"),
    _op("protocols.tree.ops.public_copies:public_pair", "consensus", engine="plain", flops=coding),
    _op("protocols.tree.ops.public_copies:public_mix", "consensus", engine="plain", flops=coding),
    _op("protocols.tree.ops.consensus:settle", "consensus", engine="plain"),
    _op("protocols.tree.ops.consensus:join", "consensus", engine="plain"),
    _op("protocols.tree.ops.consensus:sketch", "consensus", engine="plain"),
    _op("protocols.tree.ops.consensus:spread", "consensus", engine="plain"),
    _op("research.fcddt.ops:split_init", "split"),
    _op("research.fcddt.ops:front_forward", "split", trial="try_front", flops=lambda work, numbers: work.segment(0)),
    _op("research.fcddt.ops:front_head", "split", flops=lambda work, numbers: 3.0 * work.segment(2)),
    _op("research.fcddt.ops:front_backward", "split", flops=lambda work, numbers: 2.0 * work.segment(0), steps=one_step),
    _op("research.fcddt.ops:front_step", "split", flops=lambda work, numbers: 2.0 * work.segment(0), steps=one_step),
    _op("research.fcddt.ops:trunk_step", "split", flops=lambda work, numbers: 2.0 * work.segment(1) * work.slots * share(numbers), steps=share),
    _op("research.fcddt.ops:trunk_forward", "split", flops=lambda work, numbers: work.segment(1) * work.slots),
    _op("research.fcddt.ops:trunk_backward", "split", flops=lambda work, numbers: work.segment(1) * work.slots, steps=one_step),
    _op("research.fcddt.ops:trunk_gradients", "split", flops=lambda work, numbers: work.segment(1) * work.slots * share(numbers)),
    _op("research.fcddt.ops:trunk_update", "split", flops=lambda work, numbers: work.segment(1) * work.slots * share(numbers) + touch(work, numbers)),
    # trunk_update counts the optimiser step of all weights
    _op("research.fcddt.ops:split_apply", "split", flops=lambda work, numbers: 0.0),
    _op("research.fcddt.ops:split_mean", "split"),
    _op("research.fcddt.ops:split_join", "split"),
    _op("research.vertical.ops.training:branch_init", "split", trial="try_branch"),
    _op("research.vertical.ops.training:branch_forward", "split", flops=lambda work, numbers: work.segment(0)),
    _op("research.vertical.ops.training:branch_held", "evaluate", flops=lambda work, numbers: work.segment(0)),
    _op("research.vertical.ops.training:align", "split"),
    _op("research.vertical.ops.training:segment_init", "split"),
    _op("research.vertical.ops.training:segment_forward", "split", flops=lambda work, numbers: work.segment(1 + int(numbers["segment"]))),
    _op(
        "research.vertical.ops.training:segment_loss",
        "split",
        flops=lambda work, numbers: (3.0 - float(numbers.get("defer", 0))) * work.segment(1 + int(numbers["segment"])),
        steps=one_step,
    ),
    _op(
        "research.vertical.ops.training:segment_step",
        "split",
        flops=lambda work, numbers: (2.0 - float(numbers.get("defer", 0))) * work.segment(1 + int(numbers.get("segment", -1))),
        steps=one_step,
    ),
    _op("research.vertical.ops.training:segment_update", "split", flops=lambda work, numbers: work.segment(1 + int(numbers["segment"]))),
    _op("research.vertical.ops.training:resize_junction", "split"),
    _op(
        "research.vertical.ops.evaluation:joint_rate",
        "evaluate",
        flops=lambda work, numbers: ((sum(work.segments) or work.forward) + (work.slots - 1) * sum(work.segments[:1])) * work.test_examples,
    ),
    _op("research.vertical.ops.training:joint_whole", "split", result="fog_learning.research.vertical.ops.training:result_shapes"),
    _op("protocols.offload.sharing.ops:sample_rows", "other"),
    _op("protocols.offload.sharing.ops:check_samples", "other"),
    _op("protocols.offload.sharing.ops:share_rows", "other", rows=True),
    _op("protocols.offload.movement.row_ops:receive_rows", "other", rows=True),
    _op("protocols.offload.movement.row_ops:check_rows", "other"),
    _op("protocols.offload.movement.planner_ops:plan_rows", "other", engine="plain", rows=True),
    _op(
        "protocols.offload.movement.row_ops:train_interval",
        "train",
        flops=lambda work, numbers: 3.0 * work.forward * float(numbers["rows"]),
        steps=one_step,
    ),
    _op("research.centralized.ops:samples", "other", trial="try_samples"),
    _op(
        "research.centralized.ops:train_union",
        "train",
        flops=lambda work, numbers: 3.0 * work.batch * work.slots * counted_steps(numbers),
        steps=counted_steps,
    ),
)

OPS: Final[Mapping[str, Op]] = {row.name: row for row in _ROWS}


def rows(*names: str) -> tuple[Op, ...]:
    """The rows of these ops, for a descriptor. KeyError for an unknown name."""
    return tuple(OPS[name] for name in names)


GRANT: Final = "grant"
