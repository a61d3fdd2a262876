"""Scores examples as anomalies by how badly an autoencoder reconstructs them. Imports torch."""

from __future__ import annotations

from torch import Tensor


def anomaly_scores(reconstructed: Tensor, x: Tensor) -> Tensor:
    """Return each example's mean squared error in its worst reconstructed column or channel, as float64 (B,).

    `x` holds the model's inputs, with shape (B, columns, …) for a batch of B examples. A mean over all columns would
    let the many normal ones hide a single anomalous one.
    """
    errors = (reconstructed.reshape(x.shape) - x).double().square()
    column_errors = errors.unsqueeze(-1).flatten(2).mean(2)  # (B, columns)
    return column_errors.amax(1)
