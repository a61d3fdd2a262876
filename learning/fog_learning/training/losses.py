"""The losses of the built-in training loop that a job may name, each with the metrics that go with it.

B is the number of rows in a batch, and K the number of the model's outputs. The metrics are partial results: those of
one node's rows, in a form that `evaluation_sums` can pool with those of other nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy as torch_cross_entropy

from fog_common.runtime.machine import Metrics
from fog_learning.core.evaluation.anomaly_scores import scores_partial_result
from fog_learning.core.evaluation.evaluation_sums import regression_partial_result
from fog_learning.data.labels import IGNORED_LABEL
from fog_learning.models.anomalies import anomaly_scores
from fog_learning.models.build import BranchedNetwork

LossFn = Callable[[Tensor, Tensor], Tensor]
"""Takes outputs (B, K) and targets (B,) or (B, K), and returns a differentiable scalar. See also `one_label_per_row`."""


@dataclass(frozen=True, slots=True)
class Loss:
    """A loss function and the evaluation metrics that belong to it."""

    mean: LossFn
    """`total` divided by `count`, or 0 if no label counts."""
    total: LossFn
    """Sum over the labels that count."""
    compute_metrics: Callable[[Tensor, Tensor], Metrics]
    """Returns means over B > 0 rows, as a partial result. Outputs and targets must be in the data's original units."""
    count: Callable[[Tensor], int] = len
    """The number of labels that count in the targets of a batch. It can be 0 if each token or pixel has a label."""
    is_reconstruction: bool = False
    """Whether the model is an autoencoder that detects anomalies.

    The targets of `mean` and `total` are then its inputs, and `compute_metrics` takes the anomaly scores as outputs.
    """

    def batch_loss(self, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        """Return the mean training loss of a batch.

        For a model with early exits it is the weighted sum over all exits (BranchyNet, Teerapittayanon et al. 2016,
        section III-B).
        """
        if not isinstance(module, BranchedNetwork):
            return self.mean(module(x), x if self.is_reconstruction else y)
        return torch.stack([weight * self.mean(logits, y) for weight, logits in module.weighted_outputs(x)]).sum()

    def evaluate_batch(self, output: Tensor, x: Tensor, y: Tensor) -> tuple[float, Tensor]:
        """Return the total loss of a batch, and the outputs in the form that `compute_metrics` takes."""
        if self.is_reconstruction:
            return float(self.total(output, x)), anomaly_scores(output, x)
        return float(self.total(output, y)), output


def count_labels(y: Tensor) -> int:
    return len(y) if y.ndim == 1 else int((y != IGNORED_LABEL).sum())


def one_label_per_row(outputs: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Make a row of each token or pixel. For labels (B, *places), outputs are (B, *places, K) or (B, K, *places)."""
    if y.ndim == 1 or y.is_floating_point():  # the latter are probabilities of the classes
        return outputs, y
    return (outputs if outputs.shape[:-1] == y.shape else outputs.movedim(1, -1)).flatten(0, -2), y.flatten()


def cross_entropy(outputs: Tensor, y: Tensor, reduction: str = "mean", **options: Any) -> Tensor:
    """Like torch's, but it takes the classes on the last axis too, and gives 0 instead of NaN if no label counts."""
    reduction = reduction if count_labels(y) else "sum"
    return torch_cross_entropy(*one_label_per_row(outputs, y), reduction=reduction, **options)


def count_correct_rows(outputs: Tensor, targets: Tensor) -> int:
    """Count the rows whose largest output is that of their class. A row with NaN counts as wrong."""
    best = outputs.max(1)
    return int(((best.indices == targets) & ~best.values.isnan()).sum())


def accuracy_metrics(outputs: Tensor, targets: Tensor) -> Metrics:
    return {"accuracy": count_correct_rows(outputs, targets) / len(targets)}


def mean_squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean over rows and targets."""
    return (outputs.reshape(targets.shape) - targets).square().mean()


def total_squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    return mean_squared_error(outputs, targets) * len(targets)


def regression_metrics(outputs: Tensor, targets: Tensor) -> Metrics:
    """Return the mean squared error of each target, together with that target's mean and variance."""
    outputs, targets = (values.double().reshape(len(targets), -1) for values in (outputs, targets))
    squared_errors = (outputs - targets).square().mean(0)
    means, variances = targets.mean(0), targets.var(0, correction=0)
    return regression_partial_result(squared_errors.tolist(), means.tolist(), variances.tolist())


LOSSES: Final = {
    "cross_entropy": Loss(cross_entropy, partial(cross_entropy, reduction="sum"), accuracy_metrics, count_labels),
    "mse": Loss(mean_squared_error, total_squared_error, regression_metrics),
    "reconstruction": Loss(
        mean_squared_error,
        total_squared_error,
        lambda scores, _: scores_partial_result(scores.tolist()),
        is_reconstruction=True,
    ),
}
"""The losses by the value of the job's key `loss`."""
