"""Dual coordinate ascent on one node's subproblem in federated multi-task learning (MOCHA, Smith et al. 2017, eq. 4).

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
from typing import Final, NamedTuple

import numpy as np

from fog_learning.core.arrays import Array, Arrays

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
