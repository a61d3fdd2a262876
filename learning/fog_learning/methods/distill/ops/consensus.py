"""The consensus of federated distillation: how the server combines the nodes' outputs, and how a node reads it.

A node's update holds the tensor OUTPUTS, whose `backend.outputs` columns are the classes. It has one distribution for
each public example of the round, or one for each label, with zeros for a label that the node lacks. In a regression it
has the scaled predictions for each public example.

A consensus holds CONSENSUS_ROUND, the number of rounds that have gone into it, and from round 1 on OUTPUTS. With
outputs per label, these are the sum of the updates, so that one broadcast serves all nodes, and SLOTS says whose
updates are in the sum. The ops pass a consensus under the name `weights`. They do not need torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_common.wire.control.slots import Slots
from fog_learning.core.array_backend import ArrayBackend, OutputBackend
from fog_learning.core.arrays import Array, Arrays, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.fedavg import EXAMPLE_COUNT_KEY, add_multiple
from fog_learning.strategies.robust import combine

OUTPUTS: Final = "outputs"
CONSENSUS_ROUND: Final = "turn"
SLOTS: Final = "slots"
"""The key of a uint8 bitmap of slots, as `Slots.bits` makes it."""
SUM_TOLERANCE: Final = 1e-4
"""How far the sum of a distribution may be from 1."""


def first_consensus(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the consensus of round 0, which has no outputs to learn from."""
    return {"weights": Arrays({CONSENSUS_ROUND: np.zeros((), np.int64)})}, {}


def add_outputs(backend: OutputBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Add the update `add` of `slot` to `sum` in place, or start a new sum. All nodes have the same weight.

    The param `rows` is the number of rows in an update, or 0 for one row per label. If `regression` is present, the
    outputs may be any finite numbers. A malformed update raises OpError and leaves the sum unchanged. The sum counts
    its updates under EXAMPLE_COUNT_KEY.
    """
    slot = int(params["slot"])
    outputs = _read_update_outputs(backend, inputs["add"], params)
    total = inputs.get("sum")
    if total is None:
        total = Arrays(
            {OUTPUTS: np.zeros(outputs.shape), EXAMPLE_COUNT_KEY: np.zeros(()), SLOTS: np.zeros(0, np.uint8)}
        )
    else:
        total = total.own()  # `own` copies the arrays unless they are writable
    add_multiple(total[OUTPUTS], outputs, 1.0)
    total[EXAMPLE_COUNT_KEY] += 1.0
    byte_index, bit_index = divmod(slot, 8)
    slot_bitmap = np.pad(total[SLOTS], (0, max(0, byte_index + 1 - len(total[SLOTS]))))
    slot_bitmap[byte_index] |= 1 << bit_index
    return {"sum": Arrays({**total, SLOTS: slot_bitmap})}, {}


def _read_update_outputs(backend: OutputBackend, update: Mapping[str, Array], params: Arguments) -> Array:
    rows = int(params["rows"])
    regression = "regression" in params
    if set(update) != {OUTPUTS}:
        raise OpError(f"it holds other tensors than {OUTPUTS!r}")
    outputs = validate_outputs(
        update[OUTPUTS], (rows or backend.outputs, backend.outputs), backend.dtype_of(OUTPUTS), regression
    )
    if not regression:
        sums = to_float64(outputs).sum(1)
        is_distribution = abs(sums - 1.0) <= SUM_TOLERANCE
        is_missing_label = (sums == 0.0) & (not rows)
        if not (is_distribution | is_missing_label).all():
            raise OpError("a row of its outputs does not add up to 1")
    return outputs


def next_consensus(backend: OutputBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Make the consensus that follows `before`. Raise OpError if there is no update.

    It is made from `sum` or, with a robust `rule` such as the median, from the updates add0, add1 and so on, with the
    params of the op `combine`. `rows` and `regression` mean the same as in `add_outputs`. `temperature` is that of a
    softmax over the mean (DS-FL, distillation-based semi-supervised federated learning, Itahara et al. 2021), or 0 for
    the plain mean (FedMD, Li and Wang 2019).
    """
    total = inputs.get("sum")
    temperature = float(params["temperature"])
    metrics: dict[str, float] = {}
    if "rule" in params:
        total, metrics = _combine_robustly(backend, task, inputs, params)
    if total is None:
        raise OpError("no outputs to average; the method should have kept the round open")
    if int(params["rows"]):
        mean = total[OUTPUTS] / float(total[EXAMPLE_COUNT_KEY])
        if temperature:
            mean = np.exp((mean - mean.max(1, keepdims=True)) / temperature)
            mean /= mean.sum(1, keepdims=True)
        tensors = {OUTPUTS: mean}
    else:  # the sum is sent, and each node derives its targets from it with `mean_of_other_nodes`
        tensors = {OUTPUTS: total[OUTPUTS], SLOTS: total[SLOTS].copy()}
    consensus_round = np.array(int(inputs["before"][CONSENSUS_ROUND]) + 1, np.int64)
    tensors[OUTPUTS] = tensors[OUTPUTS].astype(backend.dtype_of(OUTPUTS))
    return {"weights": Arrays({CONSENSUS_ROUND: consensus_round, **tensors})}, metrics


def _combine_robustly(
    backend: OutputBackend, task: str, inputs: dict[str, Any], params: Arguments
) -> tuple[Arrays, dict[str, float]]:
    """Apply the robust rule. Return its result in the form of a sum of one update, and its metrics.

    A median of distributions is not itself a distribution, so the rows are normalised. The metric `median` is 1 if
    there were too few updates for the rule, so that their median was taken.
    """
    valid_updates = {}
    for name in inputs.keys() - {"before"}:
        with suppress(OpError):
            valid_updates[name] = Arrays({OUTPUTS: to_float64(_read_update_outputs(backend, inputs[name], params))})
    # The input `like` tells `combine` the shape that an update must have.
    template = Arrays({OUTPUTS: np.zeros((int(params["rows"]), backend.outputs))})
    combined, metrics = combine(backend, task, {"like": template, **valid_updates}, params)
    outputs = combined["weights"][OUTPUTS]
    if "regression" not in params:
        outputs = np.where(outputs.any(1, keepdims=True), outputs, 1.0)  # a row of zeros becomes uniform
        outputs /= outputs.sum(1, keepdims=True)
    return Arrays({OUTPUTS: outputs, EXAMPLE_COUNT_KEY: np.ones(())}), {"median": metrics["median"]}


def validate_outputs(
    outputs: Array | None, shape: tuple[int, int], dtype: np.dtype[Any], regression: bool = False
) -> Array:
    """Return another node's outputs after checking them.

    Raise OpError unless they have this shape and dtype and are finite. Probabilities must also be non-negative.
    """
    if outputs is None or outputs.shape != shape or outputs.dtype != dtype:
        actual_text = "missing" if outputs is None else f"{outputs.dtype} {outputs.shape}"
        raise OpError(f"its outputs are {actual_text[:80]}, those of the job {dtype} {shape}")
    if not (np.isfinite(outputs) & (regression | (outputs >= 0))).all():
        raise OpError(f"its outputs hold {'NaN or infinity' if regression else 'NaN, infinity or a negative number'}")
    return outputs


def consensus_round_of(consensus: Mapping[str, Array]) -> int:
    """Return the round of a consensus. Raise OpError if the value is not a consensus."""
    consensus_round = consensus.get(CONSENSUS_ROUND)
    if consensus_round is None or consensus_round.shape or consensus_round.dtype != np.int64 or consensus_round < 0:
        raise OpError("the server sent something other than a consensus")
    return int(consensus_round)


def mean_of_other_nodes(consensus: Mapping[str, Array], slot: int, local_update: Array | None) -> Array:
    """Return, for each label, the mean output of the other nodes that have it, or zeros if none has.

    `consensus` is a validated consensus per label. `local_update` is what this slot contributed to it, or None if the
    node has no such update or has lost it. The result is float64 (labels, classes).
    """
    is_counted = SLOTS in consensus and Slots.in_bits(slot, consensus[SLOTS].tobytes())
    own_contribution = to_float64(local_update) if is_counted and local_update is not None else 0.0
    sum_of_others = np.maximum(to_float64(consensus[OUTPUTS]) - own_contribution, 0.0)
    node_counts = sum_of_others.sum(1, keepdims=True)  # each distribution adds 1
    # The counts are whole numbers up to rounding errors, so more than 0.5 means at least one node.
    return np.where(node_counts > 0.5, sum_of_others / np.maximum(node_counts, 0.5), 0.0)
