"""The interface through which an op that uses torch reaches its backend.

`TorchBackend` implements it.
"""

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
    """A backend whose ops take and return `Weights`: dicts of torch tensors, in CPU memory whatever the device is."""

    @property
    def job(self) -> JobFile: ...

    @property
    def roster_size(self) -> int:
        """The number of slots in the whole job."""
        ...

    @property
    def device(self) -> torch.device: ...

    @property
    def dtype(self) -> torch.dtype: ...

    @property
    def models(self) -> Models:
        """Builds and caches the job's torch modules, and copies weights into and out of them."""
        ...

    @property
    def rows(self) -> NodeRows:
        """The training and evaluation examples on this node."""
        ...

    @property
    def batches(self) -> Batches:
        """Gives a slot's training batch for any step."""
        ...

    @property
    def loss(self) -> Loss:
        """The job's `loss`, with the metric that goes with it."""
        ...

    def with_batch_size(self, size: int) -> TensorBackend:
        """Return a shallow copy of this backend whose batches have at most `size` rows."""
        ...

    def slot_of(self, task: str, params: Arguments) -> int:
        """Return the slot that the op's `params` name, or else that of the calling task, such as a trainer.

        Raise OpError if there is neither.
        """
        ...
