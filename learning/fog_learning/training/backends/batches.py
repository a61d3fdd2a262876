"""Selects the rows of each training step's batch from a slot."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
import torch
from torch import Tensor

from fog_learning.job.sections import JobFile
from fog_learning.training.backends.batch_order import BatchOrder
from fog_learning.training.backends.datasets import NodeRows
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.file_rows import Index
from fog_learning.training.backends.row_sources import BatchSource, Examples, RowSource

ALL_SLOTS: Final = -1
"""Used in place of a slot number for the row order that all slots share."""
MAX_VALUES_PER_FETCH: Final = 1 << 16
"""The maximum number of input values when several small batches are fetched and scaled together."""


class Batches:
    """The training batches of a job on one node. B is the number of rows in a batch."""

    def __init__(self, job: JobFile, device: Device, rows: NodeRows) -> None:
        self._job = job
        self._device = device
        self._rows = rows
        self._order = BatchOrder(job, rows.main)

    def batch_at(
        self, slot: int, step: int, source: RowSource | None = None, stream_name: str = ""
    ) -> tuple[Tensor, Tensor]:
        """Return the slot's batch for `step`, counted from 0, as x (B, *input_shape) and y (B,).

        The rows are reshuffled for each epoch, and the epochs follow each other without a gap. Every batch therefore
        has min(batch_size, rows) rows, and every row occurs once per epoch. A batch of all rows is not shuffled.

        `source` supplies rows that came from other nodes. Each `stream_name` names an independent stream of random
        numbers, and so gives another row order.
        """
        rows = (source or self._rows).train(slot)
        return self._fetch_batch(rows, self._order.indices(slot, step, len(rows), stream_name), slot, step, stream_name)

    def iter_batches(
        self, slot: int, steps: range, values_per_row: int, source: RowSource | None = None, stream_name: str = ""
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the batches of `batch_at` for these steps, fetching small ones together."""
        rows = (source or self._rows).train(slot)
        if self._order.augments:
            yield from (self.batch_at(slot, step, source, stream_name) for step in steps)
            return
        row_count = len(rows)
        steps_per_fetch = max(1, MAX_VALUES_PER_FETCH // (self._job.train.batch_size * values_per_row))
        if steps and row_count <= self._job.train.batch_size:
            x, y = self.batch_at(slot, steps[0], source)
            yield from ((x.clone(), y) for _ in steps)  # the model may change its input in place
            return
        for start in range(0, len(steps), steps_per_fetch):
            index_parts = [
                self._order.indices(slot, step, row_count, stream_name)
                for step in steps[start : start + steps_per_fetch]
            ]
            x, y = rows.take(torch.from_numpy(np.concatenate(index_parts)))
            if len(index_parts) == 1:
                yield x, y
            else:  # copy them, because the rounding of a matrix product depends on the alignment of its inputs
                yield from zip(map(torch.clone, x.chunk(len(index_parts))), y.chunk(len(index_parts)), strict=True)

    def aligned_batch(self, slot: int, step: int, ids: Tensor | None = None) -> tuple[Tensor, Tensor, Tensor]:
        """Return this slot's part of the batch that all slots share at `step`, matched by example id.

        This is for jobs in which the nodes hold different features of the same examples (vertical federated learning).
        `ids` lists the job's examples (int64), and must be equal on all nodes. It defaults to the slot's ids.

        Returns:
            x (B, *input_shape), y (B,) and a boolean mask (B,). Where the slot lacks an example, the mask is False and
                x and y are 0.

        Raises:
            DataError: The rows have no ids.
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
        """Drop the cached row orders, after the slots' rows have changed."""
        self._order.clear()

    def aligned_positions(self, step: int, row_count: int) -> Index:
        """Return the positions of the shared batch for `step` in the job's list of `row_count` example ids."""
        return self._order.indices(ALL_SLOTS, step, row_count)

    def _fetch_batch(
        self, rows: BatchSource, index: Index, slot: int, step: int, stream_name: str = ""
    ) -> tuple[Tensor, Tensor]:
        if not (self._order.augments and isinstance(rows, Examples)):
            return rows.take(torch.from_numpy(index))
        seeds = self._order.augmentation_seeds(slot, step, len(index), stream_name)
        return rows.take(torch.from_numpy(index), seeds)
