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

TINY: Final = 1e-300


class RowFit(NamedTuple):
    """A model's outputs for some rows, beside their duals."""

    loss: Array
    """(rows,)"""
    way: Array
    """(rows, outputs): from the duals to minus the gradient of the loss."""
    gap: Array
    """(rows,): loss(z) + loss*(-a) + <a, z>, which is 0 only at the end of the way."""
    convexity: float
    """Of the conjugate loss: 1 / the largest curvature of the loss."""


def fit_of(loss: str, outputs: Array, targets: Array, duals: Array) -> RowFit:
    """loss: the job's key. All arrays (rows, outputs); the targets of classes are one-hot, and targets - duals are probabilities then."""
    if loss == "mse":
        half, errors = outputs.shape[1] / 2, targets - outputs
        way = errors / half - duals
        return RowFit(np.square(errors).mean(1), way, half / 2 * np.square(way).sum(1), half)
    logs = outputs - outputs.max(1, keepdims=True)
    logs -= np.log(np.exp(logs).sum(1, keepdims=True))
    chances = np.maximum(targets - duals, TINY)
    return RowFit(-(targets * logs).sum(1), chances - np.exp(logs), np.maximum((chances * (np.log(chances) - logs)).sum(1), 0.0), 2.0)


def batch_rows(order: Array, steps: int, size: int) -> tuple[Array, list[slice]]:
    """(the rows that these steps take, each step's part of them). Steps that have passed through all rows of `order` begin again."""
    rows = order[: steps * size]
    parts = [slice(first, first + size) for first in range(0, len(rows), size)]
    return rows, [parts[step % len(parts)] for step in range(steps)]


def ascend(loss: str, call: Arrays, own: Arrays, rows: Array, x: Array, targets: Array, batches: Sequence[slice]) -> dict[str, float]:
    """One step for each batch; `own` changes in place. Returns the means of loss and gap over the rows, for the call's model.

    call: model, sum (outputs, features), reach (). own: duals (all rows, outputs), sum, both float64. rows: distinct numbers; x (rows, features),
    targets (rows, outputs): theirs, float64.
    """
    reach, duals, total = float(call["reach"]), own["duals"][rows], own["sum"]
    before = fit_of(loss, x @ call["model"].T, targets, duals)
    local = call["model"] + reach * (total - call["sum"])
    stiffness = before.convexity + reach * np.square(x).sum(1)
    for batch in batches:
        _, way, gap, convexity = fit_of(loss, x[batch] @ local.T, targets[batch], duals[batch])
        squares = np.square(way).sum(1)
        slopes = gap + convexity / 2 * squares
        parts = np.minimum(1.0, slopes / (squares * stiffness[batch] + TINY))
        way *= parts[:, None]
        change = way.T @ x[batch]
        factor = min(1.0, (parts @ slopes) / (convexity * np.vdot(way, way) + reach * np.vdot(change, change) + TINY))
        duals[batch] += factor * way
        total += factor * change
        local += factor * reach * change
    own["duals"][rows] = duals
    return {"loss": float(before.loss.mean()), "gap": float(before.gap.mean())}
