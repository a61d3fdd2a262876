"""A node's computations in federated multi-task learning (MOCHA, Smith et al. 2017).

The node learns the last layer of its model by dual ascent, and the blocks of layers before it keep their initial
weights.

The input `weights` is the call. It holds the node's last layer (`model`) and the `sum` that the node last sent, which
adds up each row's features weighted by its dual variables.

The solver is dual coordinate ascent on one node's subproblem in federated multi-task learning (MOCHA, Smith et al. 2017, eq. 4).

A linear model w (outputs, features) has one dual vector a_i (outputs,) for each row x_i. Only the sum v = Σ a_i x_iᵀ
leaves the node. Starting from any duals, the node maximises

    -Σ loss_i*(-a_i) - <w, v - v0> - reach/2 |v - v0|²

where loss* is the convex conjugate. The call supplies w, the sum v0 that the server has of this node, and `reach`, the
weight of the proximal term.

Each row of a batch takes the step of proximal stochastic dual coordinate ascent (Shalev-Shwartz and Zhang 2016, option
III), shortened by one common factor for the batch. This module does not import torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite
from typing import Any, Final, NamedTuple
from zlib import crc32

import numpy as np
import torch

from fog_common.errors import OpError
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import as_arrays, as_weights
from fog_learning.data.random_streams import stream
from fog_learning.methods.fmtl.ops.relations import with_last_layer
from fog_learning.training.backends.row_sources import Examples
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch_size
from fog_learning.training.local_loop import evaluate_rows

EPSILON: Final = 1e-300
"""Guards against a division by zero and the logarithm of zero."""


class RowFit(NamedTuple):
    """How well a model's outputs for some rows agree with their targets and their duals."""

    loss: Array
    """(rows,): the loss of each row."""
    direction: Array
    """(rows, outputs): the step from the duals to the negative gradient of the loss."""
    duality_gap: Array
    """(rows,): loss(z) + loss*(-a) + <a, z> for the outputs z. It is 0 only if `direction` is 0."""
    convexity: float
    """The strong convexity of the conjugate loss, which is 1 / the largest curvature of the loss."""


def row_fit(loss: str, outputs: Array, targets: Array, duals: Array) -> RowFit:
    """Compute the fit under the job's `loss`. All arrays have the shape (rows, outputs).

    In a classification the targets are one-hot, and `targets - duals` are probabilities.
    """
    if loss == "mse":
        half_output_count = outputs.shape[1] / 2
        errors = targets - outputs
        direction = errors / half_output_count - duals
        return RowFit(
            loss=np.square(errors).mean(1),
            direction=direction,
            duality_gap=half_output_count / 2 * np.square(direction).sum(1),
            convexity=half_output_count,
        )
    log_probabilities = outputs - outputs.max(1, keepdims=True)
    log_probabilities -= np.log(np.exp(log_probabilities).sum(1, keepdims=True))
    dual_probabilities = np.maximum(targets - duals, EPSILON)
    return RowFit(
        loss=-(targets * log_probabilities).sum(1),
        direction=dual_probabilities - np.exp(log_probabilities),
        duality_gap=np.maximum((dual_probabilities * (np.log(dual_probabilities) - log_probabilities)).sum(1), 0.0),
        convexity=2.0,  # the curvature of the cross-entropy is at most 1/2
    )


def batch_rows(order: Array, steps: int, batch_size: int) -> tuple[Array, list[slice]]:
    """Return the rows that these steps use, and each step's slice of them. After all of `order`, batches repeat."""
    rows = order[: steps * batch_size]
    batches = [slice(first, first + batch_size) for first in range(0, len(rows), batch_size)]
    return rows, [batches[step % len(batches)] for step in range(steps)]


def ascend(
    loss: str, call: Arrays, dual_state: Arrays, rows: Array, x: Array, targets: Array, batches: Sequence[slice]
) -> dict[str, float]:
    """Take one step of dual ascent for each batch.

    Args:
        call: The server's `model` and `sum`, both (outputs, features), and the scalar `reach`.
        dual_state: The node's `duals` (all rows, outputs) and their `sum`, in float64. It is changed in place.
        rows: The distinct indices of the rows to work on.
        x: Their features (rows, features), in float64.
        targets: Their targets (rows, outputs), in float64.
        batches: Each step's slice of these rows.

    Returns:
        The mean loss and duality gap of the call's model on these rows.
    """
    proximal_weight = float(call["reach"])
    duals = dual_state["duals"][rows]
    dual_sum = dual_state["sum"]
    initial_fit = row_fit(loss, x @ call["model"].T, targets, duals)
    local_model = call["model"] + proximal_weight * (dual_sum - call["sum"])
    curvature = initial_fit.convexity + proximal_weight * np.square(x).sum(1)
    for batch in batches:
        _, direction, gap, convexity = row_fit(loss, x[batch] @ local_model.T, targets[batch], duals[batch])
        squared_norms = np.square(direction).sum(1)
        # A lower bound on the objective is a parabola in the step size, with its peak at slope / curvature.
        slopes = gap + convexity / 2 * squared_norms
        step_sizes = np.minimum(1.0, slopes / (squared_norms * curvature[batch] + EPSILON))
        direction *= step_sizes[:, None]
        sum_change = direction.T @ x[batch]
        # Each row's step ignores the other rows, so find the peak again along their combined step.
        batch_slope = step_sizes @ slopes
        batch_curvature = convexity * np.vdot(direction, direction) + proximal_weight * np.vdot(sum_change, sum_change)
        batch_step_size = min(1.0, batch_slope / (batch_curvature + EPSILON))
        duals[batch] += batch_step_size * direction
        dual_sum += batch_step_size * sum_change
        local_model += batch_step_size * proximal_weight * sum_change
    dual_state["duals"][rows] = duals
    return {"loss": float(initial_fit.loss.mean()), "gap": float(initial_fit.duality_gap.mean())}


def ascend_duals(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take `steps` steps on the subproblem of the call, and return the new sum of duals as `weights`.

    `own` is the node's state: its `duals`, their `sum`, and under `rows` a checksum of the data that they belong to.
    The duals start at zero if the state is missing or the data has changed.

    The op reports the loss and duality gap of the call's model on the rows of these steps.
    """
    slot = backend.slot_of(task, params)
    steps = int(params["steps"])
    job = backend.job
    examples = backend.rows.train(slot)
    call = as_arrays(inputs["weights"])
    output_count = len(call["model"])
    checksum = _rows_checksum(examples)
    dual_state = Arrays({name: array.copy() for name, array in as_arrays(inputs.get("own") or {}).items()})
    if dual_state.get("rows") != checksum:
        dual_state = Arrays(
            {
                "duals": np.zeros((len(examples), output_count)),
                "sum": np.zeros(call["sum"].shape),
                "rows": np.array(checksum),
            }
        )
    order = stream("duals", job.seed, slot, int(params["round"])).permutation(len(examples))
    row_indices, batches = batch_rows(order, steps, job.train.batch_size)
    x, y = _last_layer_inputs(backend, examples, row_indices)
    targets = y.reshape(len(y), output_count).astype(np.float64) if job.regression else np.eye(output_count)[y]
    with np.errstate(all="ignore"):
        metrics = ascend(job.loss, call, dual_state, row_indices, x, targets, batches)
    if not isfinite(dual_state["sum"].sum()):
        raise OpError("the sum of the duals is not finite: the model's inputs are too large; see data.scale")
    update = Arrays({"sum": dual_state["sum"].astype(call["sum"].dtype)})
    outputs = {"weights": as_weights(update), "own": as_weights(dual_state)}
    return outputs, {**metrics, "examples": float(len(examples)), "steps": float(steps)}


def try_ascend(backend: TensorBackend, slot: int) -> None:
    """Dry-run the blocks before the last layer on one row."""
    _last_layer_inputs(backend, backend.rows.train(slot), np.arange(1))


def rate_last_layer(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Evaluate the call's model on the slot's held-out rows, as the op `evaluate_local` does."""
    model = with_last_layer(as_arrays(backend.models.initial_weights()), inputs["weights"]["model"].numpy())
    return {}, evaluate_rows(backend, backend.rows.held_out(backend.slot_of(task, params)), as_weights(model))


def _rows_checksum(examples: Examples) -> int:
    """Return a checksum that shows when the slot's rows have changed, for example because the job has more slots."""
    first_input, _ = examples.scaled_batch(slice(0, 1))
    targets_checksum = crc32(examples.y.numpy(force=True).tobytes())
    return crc32(first_input.numpy(force=True).tobytes(), targets_checksum)


def _last_layer_inputs(backend: TensorBackend, examples: Examples, rows: Array) -> tuple[Array, Array]:
    """Return the last layer's float64 inputs for these rows, with a column of ones for the bias, and their targets."""
    x, y = examples.scaled_batch(torch.from_numpy(rows))
    last_block = len(backend.models.spec.blocks) - 1
    if last_block != 0:
        feature_extractor = backend.models.module(0, last_block).eval()  # all blocks but the last
        backend.models.load(feature_extractor)  # with the initial weights
        with torch.no_grad():
            x = torch.cat(
                [feature_extractor(batch.to(backend.device)).cpu() for batch in x.split(evaluation_batch_size(backend))]
            )
    return np.column_stack([x.flatten(1).numpy(force=True), np.ones(len(x))]), y.numpy(force=True)
