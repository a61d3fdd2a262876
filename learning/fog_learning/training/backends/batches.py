"""The batches that a step takes of the training rows."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
import torch
from torch import Tensor

from fog_learning.data.random_streams import stream
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.datasets import NodeRows
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.row_sources import BatchSource, Examples, Index, RowSource

ALL_SLOTS: Final = -1
"""In place of a slot: the order is that of all slots."""
MAX_VALUES_PER_FETCH: Final = 1 << 16
"""Input values of the batches that are scaled in one go, at most."""


class Batches:
    """Batches of a job: a function of (seed, slot, step). rows: of this node."""

    def __init__(self, job: JobFile, device: Device, rows: NodeRows) -> None:
        self._job, self._device, self._rows = job, device, rows
        self._augments = bool(job.data.image and job.data.image.augment)
        self._rng = stream("batches")
        self._permutations: dict[tuple[int, int, str], dict[int, Index]] = {}
        """(slot, its rows, lane) -> pass -> order of its rows, for the newest pass and the one before."""

    def batch_at(
        self, slot: int, step: int, source: RowSource | None = None, stream_name: str = ""
    ) -> tuple[Tensor, Tensor]:
        """The slot's batch at `step` (0, 1, 2 …): x (B, *input_shape), y (B,). source: of rows that came from other nodes.

        The rows are shuffled anew for each pass, and the passes are read as one stream: all batches are of one size,
        min(batch_size, rows), and every row comes once per pass. A batch of all rows is not shuffled. Each `stream_name` has orders of its own.
        """
        rows = (source or self._rows).train(slot)
        return self._fetch_batch(rows, self._batch_indices(slot, step, len(rows), stream_name), slot, step, stream_name)

    def iter_batches(
        self, slot: int, steps: range, values_per_row: int, source: RowSource | None = None, stream_name: str = ""
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """The batches of `at` for these steps; small ones are taken together. row_values: input values of one row."""
        rows = (source or self._rows).train(slot)
        if self._augments:
            yield from (self.batch_at(slot, step, source, stream_name) for step in steps)
            return
        row_count, steps_per_fetch = (
            len(rows),
            max(1, MAX_VALUES_PER_FETCH // (self._job.train.batch_size * values_per_row)),
        )
        if steps and row_count <= self._job.train.batch_size:
            x, y = self.batch_at(slot, steps[0], source)
            yield from ((x.clone(), y) for _ in steps)  # a module may write to its input
            return
        for start in range(0, len(steps), steps_per_fetch):
            index_parts = [
                self._batch_indices(slot, step, row_count, stream_name)
                for step in steps[start : start + steps_per_fetch]
            ]
            x, y = rows.take(torch.from_numpy(np.concatenate(index_parts)))
            if len(index_parts) == 1:
                yield x, y
            else:  # copies, because the last bits of a product depend on the alignment of its inputs
                yield from zip(map(torch.clone, x.chunk(len(index_parts))), y.chunk(len(index_parts)), strict=True)

    def aligned_batch(self, slot: int, step: int, ids: Tensor | None = None) -> tuple[Tensor, Tensor, Tensor]:
        """The batch that all slots have at `step`, as this one sees it: x (B, *input_shape), y (B,), there (B,) bool. Where the slot lacks an
        example, `is_present` is False and x and y are 0.

        ids: of the job's examples, int64, the same on every node; None: those of the slot. Passes as of `at`. DataError for rows without ids.
        """
        all_ids = (self._rows.ids(slot) if ids is None else ids).cpu().numpy()
        index, is_present = self._rows.find_by_ids(slot, all_ids[self.aligned_positions(step, len(all_ids))])
        x, y = self._fetch_batch(self._rows.train(slot), index, slot, step)
        mask = torch.from_numpy(is_present).to(self._device.torch_device)
        if len(x) == len(mask):
            return x, y, mask
        padded = x.new_zeros(len(mask), *x.shape[1:]), y.new_zeros(len(mask), *y.shape[1:])
        for padded_tensor, present_values in zip(padded, (x, y), strict=True):
            padded_tensor[mask] = present_values
        return *padded, mask

    def clear_permutations(self) -> None:
        """The slots have other rows."""
        self._permutations.clear()

    def aligned_positions(self, step: int, row_count: int) -> Index:
        """Places of the batch that all slots have at `step` in the list of the job's `row_count` ids."""
        return self._batch_indices(ALL_SLOTS, step, row_count)

    def _fetch_batch(
        self, rows: BatchSource, index: Index, slot: int, step: int, stream_name: str = ""
    ) -> tuple[Tensor, Tensor]:
        if not (self._augments and isinstance(rows, Examples)):
            return rows.take(torch.from_numpy(index))
        seeds = stream("augment" + stream_name, self._job.seed, slot, step, reuse=self._rng).randint(
            2**31, size=len(index)
        )
        return rows.take(torch.from_numpy(index), seeds)

    def _batch_indices(self, slot: int, step: int, row_count: int, stream_name: str = "") -> Index:
        """Rows of the batch at `step`, out of so many."""
        size = self._job.train.batch_size
        if row_count <= size:
            return np.arange(row_count, dtype=np.int64)
        if not self._job.retrain or (captured := self._rows.main.captured) is None:
            return self._shuffled_indices(slot, step, row_count, size, stream_name)
        old_count, captured_count = row_count - len(captured.train_y), len(captured.train_y)
        captured_in_batch = min(
            captured_count, max(1, size - old_count, round(size * (1 - self._job.retrain.old_rows)))
        )
        return np.concatenate(
            [
                self._shuffled_indices(slot, step, old_count, size - captured_in_batch, stream_name),
                old_count
                + self._shuffled_indices(slot, step, captured_count, captured_in_batch, stream_name + "captured"),
            ]
        )

    def _shuffled_indices(self, slot: int, step: int, row_count: int, size: int, stream_name: str) -> Index:
        position, index_parts = step * size, [np.empty(0, np.int64)]
        while size:
            epoch, offset = divmod(position, row_count)
            index_parts.append(self._epoch_permutation(slot, epoch, row_count, stream_name)[offset : offset + size])
            position, size = position + len(index_parts[-1]), size - len(index_parts[-1])
        return np.concatenate(index_parts)

    def _epoch_permutation(self, slot: int, epoch: int, row_count: int, stream_name: str) -> Index:
        permutations = self._permutations.get((slot, row_count, stream_name), {})
        if epoch not in permutations:
            permutations = self._permutations[slot, row_count, stream_name] = {
                cached_epoch: permutation
                for cached_epoch, permutation in permutations.items()
                if cached_epoch == epoch - 1
            }
            permutations[epoch] = stream(
                "batches" + stream_name, self._job.seed, slot, epoch, reuse=self._rng
            ).permutation(row_count)
        return permutations[epoch]
