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
from fog_learning.training.backends.row_sources import Examples, Index, RowSource, Takeable

ALL: Final = -1
"""In place of a slot: the order is that of all slots."""
TOGETHER: Final = 1 << 16
"""Input values of the batches that are scaled in one go, at most."""


class Batches:
    """Batches of a job: a function of (seed, slot, step). rows: of this node."""

    def __init__(self, job: JobFile, device: Device, rows: NodeRows) -> None:
        self._job, self._device, self._rows = job, device, rows
        self._augments = bool(job.data.image and job.data.image.augment)
        self._random = stream("batches")
        self._orders: dict[tuple[int, int, str], dict[int, Index]] = {}
        """(slot, its rows, lane) -> pass -> order of its rows, for the newest pass and the one before."""

    def at(self, slot: int, step: int, source: RowSource | None = None, lane: str = "") -> tuple[Tensor, Tensor]:
        """The slot's batch at `step` (0, 1, 2 …): x (B, *input_shape), y (B,). source: of rows that came from other nodes.

        The rows are shuffled anew for each pass, and the passes are read as one stream: all batches are of one size,
        min(batch_size, rows), and every row comes once per pass. A batch of all rows is not shuffled. Each `lane` has orders of its own.
        """
        rows = (source or self._rows).train(slot)
        return self._take(rows, self._chosen(slot, step, len(rows), lane), slot, step, lane)

    def over(self, slot: int, steps: range, row_values: int, source: RowSource | None = None, lane: str = "") -> Iterator[tuple[Tensor, Tensor]]:
        """The batches of `at` for these steps; small ones are taken together. row_values: input values of one row."""
        rows = (source or self._rows).train(slot)
        if self._augments:
            yield from (self.at(slot, step, source, lane) for step in steps)
            return
        count, many = len(rows), max(1, TOGETHER // (self._job.train.batch_size * row_values))
        if steps and count <= self._job.train.batch_size:
            x, y = self.at(slot, steps[0], source)
            yield from ((x.clone(), y) for _ in steps)  # a module may write to its input
            return
        for first in range(0, len(steps), many):
            chosen = [self._chosen(slot, step, count, lane) for step in steps[first : first + many]]
            x, y = rows.take(torch.from_numpy(np.concatenate(chosen)))
            if len(chosen) == 1:
                yield x, y
            else:  # copies, because the last bits of a product depend on the alignment of its inputs
                yield from zip(map(torch.clone, x.chunk(len(chosen))), y.chunk(len(chosen)), strict=True)

    def shared(self, slot: int, step: int, ids: Tensor | None = None) -> tuple[Tensor, Tensor, Tensor]:
        """The batch that all slots have at `step`, as this one sees it: x (B, *input_shape), y (B,), there (B,) bool. Where the slot lacks an
        example, `there` is False and x and y are 0.

        ids: of the job's examples, int64, the same on every node; None: those of the slot. Passes as of `at`. DataError for rows without ids.
        """
        known = (self._rows.ids(slot) if ids is None else ids).cpu().numpy()
        index, there = self._rows.find(slot, known[self.shared_places(step, len(known))])
        x, y = self._take(self._rows.train(slot), index, slot, step)
        mask = torch.from_numpy(there).to(self._device.place)
        if len(x) == len(mask):
            return x, y, mask
        whole = x.new_zeros(len(mask), *x.shape[1:]), y.new_zeros(len(mask), *y.shape[1:])
        for each, part in zip(whole, (x, y), strict=True):
            each[mask] = part
        return *whole, mask

    def forget(self) -> None:
        """The slots have other rows."""
        self._orders.clear()

    def shared_places(self, step: int, count: int) -> Index:
        """Places of the batch that all slots have at `step` in the list of the job's `count` ids."""
        return self._chosen(ALL, step, count)

    def _take(self, rows: Takeable, index: Index, slot: int, step: int, lane: str = "") -> tuple[Tensor, Tensor]:
        if not (self._augments and isinstance(rows, Examples)):
            return rows.take(torch.from_numpy(index))
        seeds = stream("augment" + lane, self._job.seed, slot, step, reuse=self._random).randint(2**31, size=len(index))
        return rows.take(torch.from_numpy(index), seeds)

    def _chosen(self, slot: int, step: int, count: int, lane: str = "") -> Index:
        """Rows of the batch at `step`, out of so many."""
        size = self._job.train.batch_size
        if count <= size:
            return np.arange(count, dtype=np.int64)
        if not self._job.retrain or (captured := self._rows.main.captured) is None:
            return self._passing(slot, step, count, size, lane)
        old, new = count - len(captured.train_y), len(captured.train_y)
        fresh = min(new, max(1, size - old, round(size * (1 - self._job.retrain.old_rows))))
        return np.concatenate([self._passing(slot, step, old, size - fresh, lane), old + self._passing(slot, step, new, fresh, lane + "captured")])

    def _passing(self, slot: int, step: int, count: int, size: int, lane: str) -> Index:
        first, chosen = step * size, [np.empty(0, np.int64)]
        while size:
            epoch, at = divmod(first, count)
            chosen.append(self._order(slot, epoch, count, lane)[at : at + size])
            first, size = first + len(chosen[-1]), size - len(chosen[-1])
        return np.concatenate(chosen)

    def _order(self, slot: int, epoch: int, count: int, lane: str) -> Index:
        orders = self._orders.get((slot, count, lane), {})
        if epoch not in orders:
            orders = self._orders[slot, count, lane] = {before: order for before, order in orders.items() if before == epoch - 1}
            orders[epoch] = stream("batches" + lane, self._job.seed, slot, epoch, reuse=self._random).permutation(count)
        return orders[epoch]
