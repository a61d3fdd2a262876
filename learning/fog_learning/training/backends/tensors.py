"""The interface through which a torch op uses its backend."""

from __future__ import annotations

from typing import Protocol

import torch

from fog_learning.core.backend import Backend
from fog_learning.core.op import Arguments
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.batches import Batches
from fog_learning.training.backends.datasets import NodeRows
from fog_learning.training.backends.models import Models
from fog_learning.training.losses import Loss


class TensorBackend(Backend, Protocol):
    """A backend whose values are fog_learning.core.torch_weights.Weights, in CPU memory whatever the device is."""

    @property
    def job(self) -> JobFile: ...

    @property
    def roster_size(self) -> int:
        """The number of data slots in the whole job."""
        ...

    @property
    def device(self) -> torch.device: ...

    @property
    def dtype(self) -> torch.dtype: ...

    @property
    def models(self) -> Models: ...

    @property
    def rows(self) -> NodeRows: ...

    @property
    def batches(self) -> Batches: ...

    @property
    def loss(self) -> Loss:
        """The job's `loss`, with the metric that goes with it."""
        ...

    def with_batch_size(self, size: int) -> TensorBackend:
        """Return a view of this backend whose batches have at most `size` rows."""
        ...

    def slot_of(self, task: str, params: Arguments) -> int:
        """Return a task's data slot. Raises OpError if it has none."""
        ...
