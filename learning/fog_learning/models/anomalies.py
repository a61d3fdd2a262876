"""The anomaly score of examples. Imports torch."""

from __future__ import annotations

from torch import Tensor


def anomaly_scores(reconstructed: Tensor, x: Tensor) -> Tensor:
    """float64 (B,): the mean squared error of the column or channel that is reconstructed worst. x: the model's inputs, (B, columns, …).

    A mean over all columns would let the many that behave hide the one that does not.
    """
    errors = (reconstructed.reshape(x.shape) - x).double().square()
    return errors.unsqueeze(-1).flatten(2).mean(2).amax(1)
