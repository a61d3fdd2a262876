"""The table of the ops that learning methods share.

The table only describes the ops, so importing it does not import torch. Backends run them
(`fog_learning.core.backend`), and the module that implements an op documents its inputs and outputs. An op leaves its
inputs unchanged unless the docstring of its function says `in place`, and an autograd graph can be used for only one
backward pass. A method lists its custom ops in `Method.ops`; they need no entry here.

An entry gives the op's function and its family, the group under which telemetry counts it. `engine="plain"` says that
it needs only numpy. `flops` estimates one run from the op's params and the job's workload, whose `forward` and `batch`
are the FLOPs of a forward pass of one example and of one batch. The default, `weight_pass_flops`, is the cost of
touching every weight once. `steps` gives the number of training steps in a run.

`strategy` passes the op a user's own aggregation code. `tells="rating"` says that it reveals evaluation results, and
`rows` that it moves training examples between nodes, both of which a node's policy may forbid.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from fog_learning.core.op import (
    Arguments,
    Op,
    Workload,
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


plain_op: Final = partial(op_from_function, engine="plain")
"""Describes an op that needs only numpy."""


def _shapley_flops(workload: Workload, params: Arguments) -> float:
    """Return the FLOPs of averaging a subset of the updates and testing the result, `evaluations` times."""
    test_flops = workload.forward * workload.test_examples
    averaging_flops = weight_pass_flops(workload, params) * float(params["updates"])
    return float(params["evaluations"]) * (test_flops + averaging_flops)


def _buffered_round_flops(workload: Workload, params: Arguments) -> float:
    updates = float(params["updates"])
    averaging_flops = weight_pass_flops(workload, params) * (1.0 + updates)
    if params["rule"] == "mean":
        return averaging_flops
    return averaging_flops + robust_rule_flops(workload.parameters, updates, str(params["rule"]))


_SHARED_OPS: Final = (
    # Local training and evaluation. A training step costs three forward passes. `track` is for gradient tracking.
    plain_op("core.init_op:init", "train", strategy=True),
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
    # To adapt a model is to fine-tune it on one node's data.
    op_from_function("training.adaptation:adapt", "train", flops=adaptation_flops),
    op_from_function(
        "training.adaptation:evaluate_adapted",
        "evaluate",
        tells="rating",
        flops=lambda workload, params: adaptation_flops(workload, params) + workload.batch,
    ),
    # Aggregation. `vet` checks an update, and `value_updates` estimates the Shapley value of each.
    plain_op("strategies.fedavg:accumulate", "average"),
    plain_op(
        "strategies.fedavg:accumulate_all",
        "average",
        flops=lambda workload, params: weight_pass_flops(workload, params) * float(params["updates"]),
    ),
    plain_op("strategies.fedavg:mean", "average"),
    plain_op("strategies.update_checks:vet", "average"),
    plain_op(
        "strategies.robust:combine",
        "average",
        flops=lambda workload, params: robust_rule_flops(
            workload.parameters, float(params["updates"]), str(params["rule"])
        ),
    ),
    plain_op("strategies.shapley:value_updates", "evaluate", flops=_shapley_flops),
    plain_op("strategies.server_optimizers:server_opt", "average"),
    plain_op("strategies.custom:aggregate", "average", strategy=True),
    # The choice of the nodes that may send over a radio link (GRANT_OP).
    Op(
        name="grant",
        function="fog_learning.protocols.rounds.link_grants:grant_all",
        family="other",
        engine="plain",
        flops=lambda workload, params: 0.0,
    ),
    # Asynchronous rounds, in which the server buffers updates.
    plain_op("protocols.buffered.ops:difference", "train"),
    plain_op("protocols.buffered.ops:advance", "average", flops=_buffered_round_flops),
    # Compression. Models and updates are coded as changes to a reference model that all nodes hold. `follow_changes`
    # applies such changes, and `bind_changes` packs several into one value.
    plain_op("compression.ops:first_reference", "train", strategy=True),
    plain_op("compression.ops:code_change", "average", flops=codec_flops),
    plain_op("compression.ops:follow_changes", "average"),
    plain_op("compression.ops:bind_changes", "average"),
    plain_op("compression.ops:code_update", "average", flops=codec_flops),
    plain_op("compression.ops:accumulate_coded", "average"),
    plain_op("compression.ops:apply_sum", "average"),
    plain_op("compression.ops:expand_update", "average"),
    # Average consensus among the nodes of a cluster. `pair` makes a node's initial value, `mix` does one iteration,
    # `settle` returns the estimate, and `join` assembles a model from slices. `spread` measures the remaining
    # disagreement from small projections (`sketch`). The `public_` ops exchange compressed values.
    plain_op("protocols.consensus.ops.consensus:pair", "consensus"),
    plain_op("protocols.consensus.ops.consensus:mix", "consensus"),
    plain_op("protocols.consensus.ops.public_copies:public_pair", "consensus", flops=codec_flops),
    plain_op("protocols.consensus.ops.public_copies:public_mix", "consensus", flops=codec_flops),
    plain_op("protocols.consensus.ops.consensus:settle", "consensus"),
    plain_op("protocols.consensus.ops.consensus:join", "consensus"),
    plain_op("protocols.consensus.ops.consensus:sketch", "consensus"),
    plain_op("protocols.consensus.ops.consensus:spread", "consensus"),
    # Sharing training rows with other nodes, and offloading them. `train_interval` trains on those that
    # a node processes in one period of time.
    op_from_function("protocols.offload.sharing.ops:sample_rows", "other"),
    op_from_function("protocols.offload.sharing.ops:check_samples", "other"),
    op_from_function("protocols.offload.sharing.ops:share_rows", "other", rows=True),
    op_from_function("protocols.offload.movement.row_ops:receive_rows", "other", rows=True),
    op_from_function("protocols.offload.movement.row_ops:check_rows", "other"),
    plain_op("protocols.offload.movement.planner_ops:plan_rows", "other", rows=True),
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
"""The op by which a server asks its radio link which nodes may send in a round (`participation.grants`)."""
