"""The table of the ops that methods share. An op is a named tensor computation, such as `train` or `evaluate`.

The table only describes the ops, so importing it does not import torch. Backends run them
(`fog_learning.core.backend`), and the module that implements an op documents its inputs and outputs. An op leaves its
inputs unchanged unless the docstring of its function says `in place`, and an autograd graph can be used for only one
backward pass.

A method lists its custom ops in `Method.ops`; they need no entry here. `Op` explains the fields of an entry.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from fog_learning.core.op import (
    Op,
    adaptation_flops,
    codec_flops,
    one_step,
    robust_rule_flops,
    steps_from_params,
    weight_pass_flops,
)


def op_from_function(function: str, family: str, dry_run: str = "", **op_fields: Any) -> Op:
    """Return an Op that is named after its function, which is given as 'MODULE:NAME' within this package.

    `dry_run` names a function of the same module that tries the op before a job starts (`Op.trial`).
    """
    module, _, name = f"fog_learning.{function}".partition(":")
    return Op(
        name=name, function=f"{module}:{name}", family=family, trial=dry_run and f"{module}:{dry_run}", **op_fields
    )


_SHARED_OPS: Final = (
    op_from_function("core.init_op:init", "train", engine="plain", strategy=True),
    op_from_function(
        "training.ops:train",
        "train",
        dry_run="try_train",
        flops=lambda workload, params: 3.0 * workload.batch * steps_from_params(params),
        steps=steps_from_params,
    ),
    op_from_function("training.ops:track", "train"),
    op_from_function(
        "training.ops:evaluate", "evaluate", flops=lambda workload, params: workload.forward * workload.test_examples
    ),
    op_from_function(
        "training.ops:evaluate_local", "evaluate", tells="rating", flops=lambda workload, params: workload.batch
    ),
    op_from_function("training.adaptation:adapt", "train", flops=adaptation_flops),
    op_from_function(
        "training.adaptation:evaluate_adapted",
        "evaluate",
        tells="rating",
        flops=lambda workload, params: adaptation_flops(workload, params) + workload.batch,
    ),
    op_from_function("strategies.fedavg:accumulate", "average", engine="plain"),
    op_from_function(
        "strategies.fedavg:accumulate_all",
        "average",
        engine="plain",
        flops=lambda workload, params: weight_pass_flops(workload, params) * float(params["updates"]),
    ),
    op_from_function("strategies.fedavg:mean", "average", engine="plain"),
    op_from_function("strategies.update_checks:vet", "average", engine="plain"),
    op_from_function(
        "strategies.robust:combine",
        "average",
        engine="plain",
        flops=lambda workload, params: robust_rule_flops(
            workload.parameters, float(params["updates"]), str(params["rule"])
        ),
    ),
    op_from_function(
        "strategies.shapley:value_updates",
        "evaluate",
        engine="plain",
        flops=lambda workload, params: (
            float(params["evaluations"])
            * (
                workload.forward * workload.test_examples
                + weight_pass_flops(workload, params) * float(params["updates"])
            )
        ),
    ),
    op_from_function("strategies.server_optimizers:server_opt", "average", engine="plain"),
    op_from_function("strategies.custom:aggregate", "average", engine="plain", strategy=True),
    Op(
        name="grant",
        function="fog_learning.protocols.rounds.link_grants:grant_all",
        family="other",
        engine="plain",
        flops=lambda workload, params: 0.0,
    ),
    op_from_function("protocols.buffered.ops:difference", "train", engine="plain"),
    op_from_function(
        "protocols.buffered.ops:advance",
        "average",
        engine="plain",
        flops=lambda workload, params: (
            weight_pass_flops(workload, params) * (1.0 + float(params["updates"]))
            + (
                0.0
                if params["rule"] == "mean"
                else robust_rule_flops(workload.parameters, float(params["updates"]), str(params["rule"]))
            )
        ),
    ),
    op_from_function("compression.ops:first_reference", "train", engine="plain", strategy=True),
    op_from_function("compression.ops:code_change", "average", engine="plain", flops=codec_flops),
    op_from_function("compression.ops:follow_changes", "average", engine="plain"),
    op_from_function("compression.ops:bind_changes", "average", engine="plain"),
    op_from_function("compression.ops:code_update", "average", engine="plain", flops=codec_flops),
    op_from_function("compression.ops:accumulate_coded", "average", engine="plain"),
    op_from_function("compression.ops:apply_sum", "average", engine="plain"),
    op_from_function("compression.ops:expand_update", "average", engine="plain"),
    op_from_function("protocols.tree.ops.consensus:pair", "consensus", engine="plain"),
    op_from_function("protocols.tree.ops.consensus:mix", "consensus", engine="plain"),
    op_from_function("protocols.tree.ops.public_copies:public_pair", "consensus", engine="plain", flops=codec_flops),
    op_from_function("protocols.tree.ops.public_copies:public_mix", "consensus", engine="plain", flops=codec_flops),
    op_from_function("protocols.tree.ops.consensus:settle", "consensus", engine="plain"),
    op_from_function("protocols.tree.ops.consensus:join", "consensus", engine="plain"),
    op_from_function("protocols.tree.ops.consensus:sketch", "consensus", engine="plain"),
    op_from_function("protocols.tree.ops.consensus:spread", "consensus", engine="plain"),
    op_from_function("protocols.offload.sharing.ops:sample_rows", "other"),
    op_from_function("protocols.offload.sharing.ops:check_samples", "other"),
    op_from_function("protocols.offload.sharing.ops:share_rows", "other", rows=True),
    op_from_function("protocols.offload.movement.row_ops:receive_rows", "other", rows=True),
    op_from_function("protocols.offload.movement.row_ops:check_rows", "other"),
    op_from_function("protocols.offload.movement.planner_ops:plan_rows", "other", engine="plain", rows=True),
    op_from_function(
        "protocols.offload.movement.row_ops:train_interval",
        "train",
        flops=lambda workload, params: 3.0 * workload.forward * float(params["rows"]),
        steps=one_step,
    ),
)

OPS: Final[Mapping[str, Op]] = {op.name: op for op in _SHARED_OPS}


def ops_named(*names: str) -> tuple[Op, ...]:
    """Return the shared ops with these names, for `Method.ops`. Raise KeyError for an unknown name."""
    return tuple(OPS[name] for name in names)


GRANT_OP: Final = "grant"
"""The op by which a root asks its radio link which nodes may send in a round (`participation.grants`)."""
