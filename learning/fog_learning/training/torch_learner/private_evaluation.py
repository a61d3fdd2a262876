"""Evaluates a user's torch classifier under differential privacy (`privacy.dp`), by counting its correct predictions.

One row changes that count by at most 1, which bounds the noise that the node must add. The user's evaluation function
has no such bound, so it is not called.

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

import os
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from fog_common.errors import ConfigError
from fog_learning.training.dp.row_isolation import isolate_rows
from fog_learning.training.seeding import seed_from_secret
from fog_learning.training.torch_learner.loop import Loss, forward, reads_each_row_once


def count_correct(model: nn.Module, loader: Any, loss: Loss | None) -> tuple[int, int]:
    """Return the number of examples and of correct predictions.

    The model gets one row at a time, because it or the loader's `collate_fn` may mix the rows of a batch.

    Raises:
        ConfigError: The loader is not a DataLoader that reads each row once, the model is not a classifier, or its
            forward pass changes it.
    """
    if not reads_each_row_once(loader):
        raise ConfigError(
            "privacy.dp: the node counts the right answers itself, so test_loader must be a DataLoader with "
            "batch_size and without a sampler; pass one, or set `evaluation: {where: none}`"
        )
    examples = len(loader.dataset)
    correct = 0
    seed_from_secret(os.urandom(32))  # with a public seed, one row would shift the random transforms of all later ones
    # `restore_state` undoes whatever a row has left in the model's attributes.
    with torch.no_grad(), isolate_rows(model) as restore_state:
        for row in range(examples):
            outputs, target = forward(model, loader.collate_fn([loader.dataset[row]]))
            if _is_correct(outputs, target, loss):
                correct += 1
            restore_state()
    return examples, correct


def _is_correct(outputs: object, target: Tensor, loss: Loss | None) -> bool:
    """Whether the prediction for one row is correct. An output with NaN counts as wrong."""
    if isinstance(outputs, Tensor) and target.numel() == 1:
        if outputs.numel() > 1 and not target.is_floating_point():
            return not outputs.isnan().any() and int(outputs.argmax()) == int(target)
        if outputs.numel() == 1 and (threshold := _binary_threshold(loss)) is not None:
            return not outputs.isnan().any() and (float(outputs) > threshold) == (float(target) > 0.5)
    raise ConfigError(
        "privacy.dp: federated evaluation counts a classifier's right answers, so it needs one score for each "
        "class and a class number as the target, or one score and a binary cross-entropy of torch as the loss; "
        "for other models set `evaluation: {where: none}`"
    )


def _binary_threshold(loss: Loss | None) -> float | None:
    """Return the score above which the answer is 1; None if this is not the loss of a binary classifier."""
    if isinstance(loss, nn.BCEWithLogitsLoss) or loss is functional.binary_cross_entropy_with_logits:
        return 0.0
    if isinstance(loss, nn.BCELoss) or loss is functional.binary_cross_entropy:
        return 0.5
    return None
