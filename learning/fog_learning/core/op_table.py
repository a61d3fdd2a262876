"""The ops that methods share, one row each. Importing the table imports no torch; backends run ops (fog_learning.core.backend).

An op leaves its inputs unchanged, unless the docstring of its function says `in place`; a graph serves one backward. The refs and
numbers that go in and out stand in the tables of the modules that run the ops. A method that brings ops of its own names their rows in its descriptor (`Method.ops`); they need no entry here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from fog_learning.core.op import Op, adapting, coding, combined, counted_steps, one_step, touch


def op_at(function: str, family: str, trial: str = "", **keys: Any) -> Op:
    """The op that is named after its function, 'MODULE:NAME' in this package. trial: a function of the same module."""
    module, _, name = f"fog_learning.{function}".partition(":")
    return Op(name=name, function=f"{module}:{name}", family=family, trial=trial and f"{module}:{trial}", **keys)


_ROWS: Final = (
    op_at("core.init_op:init", "train", engine="plain", strategy=True),
    op_at(
        "training.ops:train", "train", trial="try_train", flops=lambda work, numbers: 3.0 * work.batch * counted_steps(numbers), steps=counted_steps
    ),
    op_at("training.ops:track", "train"),
    op_at("training.ops:evaluate", "evaluate", flops=lambda work, numbers: work.forward * work.test_examples),
    op_at("training.ops:evaluate_local", "evaluate", tells="rating", flops=lambda work, numbers: work.batch),
    op_at("training.adaptation:adapt", "train", flops=adapting),
    op_at("training.adaptation:evaluate_adapted", "evaluate", tells="rating", flops=lambda work, numbers: adapting(work, numbers) + work.batch),
    op_at("strategies.fedavg:accumulate", "average", engine="plain"),
    op_at(
        "strategies.fedavg:accumulate_all", "average", engine="plain", flops=lambda work, numbers: touch(work, numbers) * float(numbers["updates"])
    ),
    op_at("strategies.fedavg:mean", "average", engine="plain"),
    op_at("strategies.update_checks:vet", "average", engine="plain"),
    op_at(
        "strategies.robust:combine",
        "average",
        engine="plain",
        flops=lambda work, numbers: combined(work.parameters, float(numbers["updates"]), str(numbers["rule"])),
    ),
    op_at(
        "strategies.shapley:value_updates",
        "evaluate",
        engine="plain",
        flops=lambda work, numbers: (
            float(numbers["evaluations"]) * (work.forward * work.test_examples + touch(work, numbers) * float(numbers["updates"]))
        ),
    ),
    op_at("strategies.server_optimizers:server_opt", "average", engine="plain"),
    op_at("strategies.custom:aggregate", "average", engine="plain", strategy=True),
    Op(name="grant", function="fog_learning.protocols.rounds.link_grants:grant_all", family="other", engine="plain", flops=lambda work, numbers: 0.0),
    op_at("protocols.buffered.ops:difference", "train", engine="plain"),
    op_at(
        "protocols.buffered.ops:advance",
        "average",
        engine="plain",
        flops=lambda work, numbers: (
            touch(work, numbers) * (1.0 + float(numbers["updates"]))
            + (0.0 if numbers["rule"] == "mean" else combined(work.parameters, float(numbers["updates"]), str(numbers["rule"])))
        ),
    ),
    op_at("compression.ops:first_reference", "train", engine="plain", strategy=True),
    op_at("compression.ops:code_change", "average", engine="plain", flops=coding),
    op_at("compression.ops:follow_changes", "average", engine="plain"),
    op_at("compression.ops:bind_changes", "average", engine="plain"),
    op_at("compression.ops:code_update", "average", engine="plain", flops=coding),
    op_at("compression.ops:accumulate_coded", "average", engine="plain"),
    op_at("compression.ops:apply_sum", "average", engine="plain"),
    op_at("compression.ops:expand_update", "average", engine="plain"),
    op_at("protocols.tree.ops.consensus:pair", "consensus", engine="plain"),
    op_at("protocols.tree.ops.consensus:mix", "consensus", engine="plain"),
    op_at("protocols.tree.ops.public_copies:public_pair", "consensus", engine="plain", flops=coding),
    op_at("protocols.tree.ops.public_copies:public_mix", "consensus", engine="plain", flops=coding),
    op_at("protocols.tree.ops.consensus:settle", "consensus", engine="plain"),
    op_at("protocols.tree.ops.consensus:join", "consensus", engine="plain"),
    op_at("protocols.tree.ops.consensus:sketch", "consensus", engine="plain"),
    op_at("protocols.tree.ops.consensus:spread", "consensus", engine="plain"),
    op_at("protocols.offload.sharing.ops:sample_rows", "other"),
    op_at("protocols.offload.sharing.ops:check_samples", "other"),
    op_at("protocols.offload.sharing.ops:share_rows", "other", rows=True),
    op_at("protocols.offload.movement.row_ops:receive_rows", "other", rows=True),
    op_at("protocols.offload.movement.row_ops:check_rows", "other"),
    op_at("protocols.offload.movement.planner_ops:plan_rows", "other", engine="plain", rows=True),
    op_at(
        "protocols.offload.movement.row_ops:train_interval",
        "train",
        flops=lambda work, numbers: 3.0 * work.forward * float(numbers["rows"]),
        steps=one_step,
    ),
)

OPS: Final[Mapping[str, Op]] = {row.name: row for row in _ROWS}


def rows(*names: str) -> tuple[Op, ...]:
    """The rows of these ops, for a descriptor. KeyError for an unknown name."""
    return tuple(OPS[name] for name in names)


GRANT: Final = "grant"
