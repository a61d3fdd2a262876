"""Dual coordinate ascent on one node's subproblem of MOCHA (Smith et al. 2017, equation 4). Imports no torch.

A linear model w (outputs, features) has one dual vector a_i (outputs,) for each row x_i, and v = Σ a_i x_iᵀ is all that leaves the node. The node
maximises  -Σ loss_i*(-a_i) - <w, v - v0> - reach/2 |v - v0|²,  where w and v0 are those of the server. It may begin at any duals.

A step is that of Shalev-Shwartz and Zhang 2016 (Prox-SDCA, option III) for each row of a batch, shortened by one factor for the whole batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from fog_learning.core.arrays import Array, Arrays

EPSILON: Final = 1e-300


class RowFit(NamedTuple):
    """A model's outputs for some rows, beside their duals."""

    loss: Array
    """(rows,)"""
    direction: Array
    """(rows, outputs): from the duals to minus the gradient of the loss."""
    duality_gap: Array
    """(rows,): loss(z) + loss*(-a) + <a, z>, which is 0 only at the end of the way."""
    convexity: float
    """Of the conjugate loss: 1 / the largest curvature of the loss."""


def row_fit(loss: str, outputs: Array, targets: Array, duals: Array) -> RowFit:
    """loss: the job's key. All arrays (rows, outputs); the targets of classes are one-hot, and targets - duals are probabilities then."""
    if loss == "mse":
        half_outputs, errors = outputs.shape[1] / 2, targets - outputs
        direction = errors / half_outputs - duals
        return RowFit(
            np.square(errors).mean(1), direction, half_outputs / 2 * np.square(direction).sum(1), half_outputs
        )
    log_probabilities = outputs - outputs.max(1, keepdims=True)
    log_probabilities -= np.log(np.exp(log_probabilities).sum(1, keepdims=True))
    dual_probabilities = np.maximum(targets - duals, EPSILON)
    return RowFit(
        -(targets * log_probabilities).sum(1),
        dual_probabilities - np.exp(log_probabilities),
        np.maximum((dual_probabilities * (np.log(dual_probabilities) - log_probabilities)).sum(1), 0.0),
        2.0,
    )


def batch_rows(order: Array, steps: int, batch_size: int) -> tuple[Array, list[slice]]:
    """(the rows that these steps take, each step's part of them). Steps that have passed through all rows of `order` begin again."""
    rows = order[: steps * batch_size]
    batches = [slice(first, first + batch_size) for first in range(0, len(rows), batch_size)]
    return rows, [batches[step % len(batches)] for step in range(steps)]


def ascend(
    loss: str, call: Arrays, dual_state: Arrays, rows: Array, x: Array, targets: Array, batches: Sequence[slice]
) -> dict[str, float]:
    """One step for each batch; `dual_state` changes in place. Returns the means of loss and gap over the rows, for the call's model.

    call: model, sum (outputs, features), reach (). own: duals (all rows, outputs), sum, both float64. rows: distinct numbers; x (rows, features),
    targets (rows, outputs): theirs, float64.
    """
    proximal_weight, duals, dual_sum = float(call["reach"]), dual_state["duals"][rows], dual_state["sum"]
    initial_fit = row_fit(loss, x @ call["model"].T, targets, duals)
    local_model = call["model"] + proximal_weight * (dual_sum - call["sum"])
    curvature = initial_fit.convexity + proximal_weight * np.square(x).sum(1)
    for batch in batches:
        _, direction, gap, convexity = row_fit(loss, x[batch] @ local_model.T, targets[batch], duals[batch])
        squared_norms = np.square(direction).sum(1)
        slopes = gap + convexity / 2 * squared_norms
        step_sizes = np.minimum(1.0, slopes / (squared_norms * curvature[batch] + EPSILON))
        direction *= step_sizes[:, None]
        change = direction.T @ x[batch]
        batch_step_size = min(
            1.0,
            (step_sizes @ slopes)
            / (convexity * np.vdot(direction, direction) + proximal_weight * np.vdot(change, change) + EPSILON),
        )
        duals[batch] += batch_step_size * direction
        dual_sum += batch_step_size * change
        local_model += batch_step_size * proximal_weight * change
    dual_state["duals"][rows] = duals
    return {"loss": float(initial_fit.loss.mean()), "gap": float(initial_fit.duality_gap.mean())}
