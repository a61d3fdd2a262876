"""Chooses the batch size for evaluation: how many rows go through the model at once.

The size follows from the job and its model, not from the memory that is currently free, so that a repeated evaluation
gives bit-identical results.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import prod
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from msgspec import UNSET
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fog_learning.models.forked_rng import forked_rng
from fog_learning.training.backends.models import Models
from fog_learning.training.backends.tensors import TensorBackend

MAX_BATCH_ROWS: Final = 512
DEFAULT_BUDGET_BYTES: Final = 256 << 20
"""The memory allowed for the activations of one batch, in a job without `resources.memory_mb`."""
BUDGET_MEMORY_FRACTION: Final = 0.25
"""The fraction of `resources.memory_mb` allowed for the activations of one batch."""
LIVE_TENSORS: Final = 3
"""Roughly how many tensors a forward pass without gradients holds at once: a layer's input, its output, and a workspace
or skip connection.
"""

_largest_activation: WeakKeyDictionary[Models, int] = WeakKeyDictionary()
"""Caches, for each job's model, the number of values per row in its largest activation."""


def evaluation_batch_size(backend: TensorBackend) -> int:
    """Return `evaluation.batch_size`, or else the largest power of two up to MAX_BATCH_ROWS that fits the budget.

    If the model is a user's own module (`spec.factory` is set), the first call runs it once, so load its weights
    afterwards.
    """
    job, models = backend.job, backend.models
    if job.evaluation.batch_size is not UNSET:
        return job.evaluation.batch_size
    if models not in _largest_activation:
        _largest_activation[models] = (
            _measure_activation_size(backend) if models.spec.factory else _activation_size_from_spec(models)
        )
    if job.resources.memory_mb is None:
        budget = DEFAULT_BUDGET_BYTES
    else:
        budget = int(BUDGET_MEMORY_FRACTION * job.resources.memory_mb * 1e6)
    rows_that_fit = budget // (LIVE_TENSORS * _largest_activation[models] * backend.dtype.itemsize)
    max_rows = min(max(1, rows_that_fit), MAX_BATCH_ROWS)
    return 1 << (max_rows.bit_length() - 1)  # round down to a power of two


def _activation_size_from_spec(models: Models) -> int:
    """Return the number of values per row in the largest activation of a built-in model."""
    shapes = [models.spec.input_shape]
    for block in models.spec.blocks:
        for layer in block.layers:
            shapes.append(layer.output(shapes[-1]))
    return max(map(prod, shapes))


def _measure_activation_size(backend: TensorBackend) -> int:
    """Return the number of values per row in a custom module's largest activation, measured on two rows."""
    module = backend.models.module().eval()
    x = torch.zeros(2, *backend.models.spec.input_shape, dtype=backend.dtype, device=backend.device)
    with torch.no_grad(), forked_rng(), _ActivationTracker(x) as tracker:
        module(x)
    return -(-tracker.max_values // len(x))  # rounded up


class _ActivationTracker(TorchFunctionMode):
    """Finds the size of the largest tensor that is computed from `x`.

    Tensors made of weights alone do not grow with the batch.
    """

    def __init__(self, x: Tensor) -> None:
        super().__init__()
        self.max_values = x.numel()
        self._derived = WeakValueDictionary({id(x): x})

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if any(id(tensor) in self._derived for tensor in _flatten_tensors([*args, *(kwargs or {}).values()])):
            for tensor in _flatten_tensors(result):
                self._derived[id(tensor)] = tensor
                self.max_values = max(self.max_values, tensor.numel())
        return result


def _flatten_tensors(value: Any) -> list[Tensor]:
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in _flatten_tensors(item)]
    return [value] if isinstance(value, Tensor) else []
