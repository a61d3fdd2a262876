"""Connects the built-in training loop to DP-SGD (`dp.sgd`), for differential privacy of each row."""

from __future__ import annotations

from hashlib import sha256

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from fog_learning.array_type import Array
from fog_learning.privacy.noise import DpSgdMechanism
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.dp.sgd import noisy_gradients
from fog_learning.training.local_loop import GradientFn, Gradients
from fog_learning.training.throttling import pause_if_throttled


def make_private_gradient_fn(backend: TensorBackend, slot: int, mechanism: DpSgdMechanism) -> GradientFn:
    """Return a gradient function that ignores its arguments, samples its own batches and reports a loss of 0.

    It trains the model in `backend` on the rows of `slot`. `mechanism` holds the settings of DP-SGD and a secret key,
    which here also seeds the augmentation of images. The real loss is withheld, because it has no noise and would
    reveal something about the rows.
    """
    job = backend.job
    module = backend.models.training_module()
    rows = backend.rows.train(slot)
    rng = np.random.default_rng(list(sha256(mechanism.key.encode()).digest()))
    class_weights = None
    if isinstance(job.train.class_weights, tuple):
        class_weights = torch.tensor(job.train.class_weights).to(backend.device, backend.dtype)
    augmentation_seeds: Array | None = None

    def row_losses(batch: Array) -> Tensor:
        x, y = rows.take(torch.from_numpy(batch), None if augmentation_seeds is None else augmentation_seeds[batch])
        if job.regression:
            return (module(x).reshape(len(x), -1) - y.reshape(len(x), -1)).square().mean(1)
        return cross_entropy(
            module(x), y, class_weights, reduction="none", label_smoothing=job.train.label_smoothing or 0.0
        )

    # `separable` promises that `row_losses` does not mix rows, so that a whole batch can be clipped in one pass.
    step_gradients = noisy_gradients(module, row_losses, len(rows), mechanism, separable=True)

    def compute_gradients(x: Tensor, y: Tensor) -> tuple[Tensor, Gradients]:
        nonlocal augmentation_seeds
        pause_if_throttled()
        if job.data.image and job.data.image.augment:
            augmentation_seeds = rng.integers(2**31, size=len(rows))
        return torch.zeros(()), [*next(step_gradients)]

    return compute_gradients
