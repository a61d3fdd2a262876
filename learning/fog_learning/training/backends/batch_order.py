"""Draws which of a slot's rows make up each training step's batch. Does not import torch."""

from __future__ import annotations

from typing import Any

import numpy as np

from fog_learning.data.random_streams import stream
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.file_rows import FileRows, Index


class BatchOrder:
    """A batch is a function of the job's seed, the slot and the step, so a resumed job needs no sampler state."""

    def __init__(self, job: JobFile, rows: FileRows[Any]) -> None:
        self._job = job
        self._rows = rows
        self._rng = stream("batches")
        """Reseeded by `stream` for each use, which is cheaper than creating a generator."""
        self._permutations: dict[tuple[int, int, str], dict[int, Index]] = {}
        """The row order by (slot, row count, stream name) and epoch. Only the latest two epochs are kept."""

    @property
    def augments(self) -> bool:
        return bool(self._job.data.image and self._job.data.image.augment)

    def augmentation_seeds(self, slot: int, step: int, count: int, stream_name: str = "") -> Index:
        rng = stream("augment" + stream_name, self._job.seed, slot, step, reuse=self._rng)
        return rng.randint(2**31, size=count)

    def clear(self) -> None:
        self._permutations.clear()

    def indices(self, slot: int, step: int, row_count: int, stream_name: str = "") -> Index:
        """Return the row indices of the batch for `step`.

        A job that retrains a served model also has rows that were captured from requests, stored after the old rows.
        The fraction `retrain.old_rows` of each batch is then old, and the rest captured.
        """
        size = self._job.train.batch_size
        if row_count <= size:
            return np.arange(row_count, dtype=np.int64)
        if not self._job.retrain or (captured := self._rows.captured) is None:
            return self._shuffled_indices(slot, step, row_count, size, stream_name)
        captured_count = len(captured.train_y)
        old_count = row_count - captured_count
        # Take at least one captured row, and enough to fill the batch if old rows are few, but no more than exist.
        captured_in_batch = min(
            captured_count, max(1, size - old_count, round(size * (1 - self._job.retrain.old_rows)))
        )
        old_indices = self._shuffled_indices(slot, step, old_count, size - captured_in_batch, stream_name)
        captured_indices = self._shuffled_indices(
            slot, step, captured_count, captured_in_batch, stream_name + "captured"
        )
        return np.concatenate([old_indices, old_count + captured_indices])

    def _shuffled_indices(self, slot: int, step: int, row_count: int, size: int, stream_name: str) -> Index:
        position = step * size
        index_parts = [np.empty(0, np.int64)]
        while size:
            epoch, offset = divmod(position, row_count)
            index_parts.append(self._epoch_permutation(slot, epoch, row_count, stream_name)[offset : offset + size])
            position += len(index_parts[-1])
            size -= len(index_parts[-1])
        return np.concatenate(index_parts)

    def _epoch_permutation(self, slot: int, epoch: int, row_count: int, stream_name: str) -> Index:
        permutations = self._permutations.get((slot, row_count, stream_name), {})
        if epoch not in permutations:
            permutations = self._permutations[slot, row_count, stream_name] = {
                cached_epoch: permutation
                for cached_epoch, permutation in permutations.items()
                if cached_epoch == epoch - 1
            }
            rng = stream("batches" + stream_name, self._job.seed, slot, epoch, reuse=self._rng)
            permutations[epoch] = rng.permutation(row_count)
        return permutations[epoch]
