"""Holds the rows on which a node trains and evaluates with torch, from local files or from other nodes."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import numpy as np
import torch
from torch import Tensor

from fog_common.errors import OpError
from fog_common.wire.data.inputs import Inputs
from fog_learning.data import Dataset
from fog_learning.data.labels import IGNORED_LABEL
from fog_learning.data.lazy import LazyRows, iter_row_blocks
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.file_rows import FileRows, Index

CPU_DEVICE: Final = torch.device("cpu")


@dataclass(slots=True)
class Examples:
    """Rows in their stored form, either in memory or read lazily, together with their scaling.

    Each batch is scaled and moved when it is taken, so the full set is never copied to the device or the job's dtype.
    """

    x: Tensor | LazyRows
    y: Tensor
    shift: Tensor
    """Inputs are scaled as (x - shift) / divide, in the dtype that `scaling_dtype` gives. Both tensors either apply to
    all rows or have one entry per row.
    """
    divide: Tensor
    dtype: torch.dtype
    """The dtype in which the model takes its inputs."""
    target_scale: tuple[Tensor, Tensor] | None = None
    """The (shift, divide) of a regression's targets."""
    device: torch.device = CPU_DEVICE
    raw_rows: Index | None = None
    """The rows of a table whose columns, such as words, cannot be encoded until the nodes have agreed on a vocabulary.
    Until then `x` is a placeholder for the checks before the job starts.
    """

    def __len__(self) -> int:
        return len(self.y)

    def stored(self) -> tuple[Index | LazyRows, Index]:
        return self.x if isinstance(self.x, LazyRows) else self.x.numpy(), self.y.numpy()

    def unscaled_inputs(self, index: Any, seeds: Index | None = None) -> Tensor:
        """Return the stored inputs at `index`, a slice or an int64 CPU tensor. `seeds` drive any augmentation."""
        if not isinstance(self.x, LazyRows):
            return self.x[index]
        return torch.from_numpy(self.x[index.numpy() if isinstance(index, Tensor) else index].read(seeds))

    def take(self, index: Any, seeds: Index | None = None) -> tuple[Tensor, Tensor]:
        """Return `scaled_batch`, moved to the model's device."""
        x, y = self.scaled_batch(index, seeds)
        return (x, y) if self.device == CPU_DEVICE else (x.to(self.device), y.to(self.device))

    def scaled_batch(self, index: Any, seeds: Index | None = None) -> tuple[Tensor, Tensor]:
        """Return the scaled x and y of these rows, in host memory.

        x is (B, *input_shape) in the job's dtype. y holds int64 class indices, or scaled targets in the job's dtype.
        """
        stored, y = self.unscaled_inputs(index, seeds), self.y[index]
        x = stored.to(self.shift.dtype)
        shift, divide = (scale[index] if scale.dim() == self.x.ndim else scale for scale in (self.shift, self.divide))
        # Without a dtype conversion, x may share memory with the stored rows, which must not change.
        x = x.sub(shift) if x is stored else x.sub_(shift)
        x = x.div_(divide).to(self.dtype)
        if self.target_scale is None:
            return x, y.long()  # label maps are stored in a smaller dtype
        target_shift, target_divide = self.target_scale
        return x, y.to(torch.float64).sub(target_shift).div_(target_divide).to(self.dtype)

    def precision_loss_columns(self) -> tuple[list[int], list[int]]:
        """Return two lists of the columns or channels that scaling to the job's dtype destroys.

        In the first, distinct values all become equal. In the second, values overflow.
        """
        # The minimum and the maximum of each column, starting from the first row's values.
        extremes = self.unscaled_inputs(slice(1)).reshape(self.x.shape[1], -1)[:, 0].expand(2, -1)
        blocks = map(torch.from_numpy, iter_row_blocks(self.x)) if isinstance(self.x, LazyRows) else [self.x]
        for block in blocks:
            values = block.reshape(len(block), block.shape[1], -1)
            extremes = torch.stack([extremes[0].minimum(values.amin((0, 2))), extremes[1].maximum(values.amax((0, 2)))])
        low, high = extremes.to(self.shift.dtype).sub(self.shift.flatten()).div(self.divide.flatten()).to(self.dtype)
        collapsed = (low == high) & (extremes[0] != extremes[1])
        overflowing = ~(low.isfinite() & high.isfinite())
        return (collapsed & ~overflowing).nonzero().flatten().tolist(), overflowing.nonzero().flatten().tolist()

    def in_original_unit(self, outputs: Tensor) -> tuple[Tensor, Tensor]:
        """Return the model's outputs for all rows, and y. A regression's outputs are unscaled, in float64."""
        if self.target_scale is None:
            return outputs, self.y
        shift, divide = self.target_scale
        return outputs.double().reshape(self.y.shape) * divide + shift, self.y


def scaling_dtype(stored_dtype: torch.dtype, dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which stored values are scaled: the model's for bytes, and float64 for all others.

    In a narrower dtype, a large offset would swallow the differences between values.
    """
    return dtype if stored_dtype == torch.uint8 else torch.float64


def to_wire_targets(y: Tensor, outputs: int) -> Tensor:
    """Convert class indices to the compact dtype in which they are sent to other nodes. `outputs` is the class count.

    Regression targets stay unchanged.
    """
    if y.is_floating_point():
        return y
    byte = torch.uint8 if y.ndim == 1 else torch.int8  # IGNORED_LABEL needs a sign
    return y.to(byte if outputs <= torch.iinfo(byte).max + 1 else torch.int32)


def from_wire_targets(y: Tensor, rows: int, outputs: int, sender: str) -> Tensor:
    """Undo `to_wire_targets` for `rows` rows. Raises OpError, which names the `sender`, if the labels do not fit."""
    if y.shape[:1] != (rows,):
        raise OpError(f"{sender} sent {len(y) if y.ndim else 0} labels for {rows} rows")
    if y.is_floating_point():
        return y
    labels = y[y != IGNORED_LABEL] if y.ndim > 1 and y.is_signed() else y
    for label in (int(labels.max()), int(labels.min())) if labels.numel() else ():
        if not 0 <= label < outputs:
            raise OpError(f"{sender} sent label {label}, the model has {outputs} outputs")
    return y.long()


class BatchSource(Protocol):
    """Rows from which batches can be taken."""

    def __len__(self) -> int: ...

    @property
    def y(self) -> Tensor:
        """The targets of all rows, in host memory."""
        ...

    def take(self, index: Any) -> tuple[Tensor, Tensor]:
        """Return a scaled batch on the device, like `Examples.take`. `index` is an int64 CPU tensor."""
        ...


class RowSource(Protocol):
    """Where the training rows of slots come from."""

    def train(self, slot: int) -> BatchSource:
        """The slot's training rows."""
        ...


class ReceivedRows:
    """A RowSource of rows that other nodes have sent, each slot's with the tensors that scale them.

    Raises OpError for a label outside the model's classes.
    """

    def __init__(
        self, rows_by_slot: Mapping[int, Mapping[str, Tensor]], device: torch.device, dtype: torch.dtype, classes: int
    ) -> None:
        self._rows: dict[int, Examples] = {}
        for slot, value in rows_by_slot.items():
            x, y, shift, divide = (value[name] for name in ("x", "y", "shift", "divide"))
            y = from_wire_targets(y, len(x), classes, f"slot {slot}")
            target_scale = (value["target_shift"], value["target_divide"]) if y.is_floating_point() else None
            self._rows[slot] = Examples(x, y, shift, divide, dtype, target_scale, device)

    def train(self, slot: int) -> Examples:
        return self._rows[slot]


class TensorRows(FileRows[Examples]):
    """The rows of this node's files as torch tensors."""

    def __init__(
        self,
        job: JobFile,
        roster_size: int,
        device: Device,
        read_dataset: Callable[[], Dataset],
        holds_out_rows: bool = True,
    ) -> None:
        super().__init__(job, roster_size, read_dataset, holds_out_rows)
        self._device = device
        self._scales: dict[Hashable, tuple[Tensor, Tensor, tuple[Tensor, Tensor] | None]] = {}
        """Caches (shift, divide, target_scale) by the rows' dtypes and ranks. Slots without views share them."""

    def apply_inputs(self, inputs: Inputs) -> None:
        if inputs != self.job_inputs:
            self._scales = {}
        super().apply_inputs(inputs)

    def prefetch_evaluation_rows(self) -> None:
        """Read all retained evaluation rows once, to fill the cache of a lazy reader."""
        for (part, _), rows in self._rows.items():
            if part in ("held", "test"):
                rows.unscaled_inputs(slice(None))

    def ids(self, slot: int) -> Tensor:
        """Return the sorted int64 ids of the slot's training rows. Raises DataError if they have none.

        An id identifies the same example on all nodes.
        """
        sorted_ids, _ = self._id_index(slot)
        return torch.from_numpy(sorted_ids)

    def _attach_scale(self, x: Index | LazyRows, y: Index, slot: int) -> Examples:
        inputs, targets = x if isinstance(x, LazyRows) else _to_tensor(x), _to_tensor(y)
        dtype = _to_tensor(np.empty(0, x.dtype)).dtype
        cache_key = (dtype, x.ndim, y.dtype, y.ndim)
        device = self._device
        if (cached_scale := self._scales.get(cache_key)) is not None:
            shift, divide, target_scale = cached_scale
            return Examples(inputs, targets, shift, divide, device.dtype, target_scale, device.torch_device)
        data = self._job.data
        scale, scale_of_targets = self._scales_in_use()
        views = list(data.resolved_views.values()) if slot < 0 and data.views else [data.view(slot)]
        shift, divide = (
            _scale_tensor_for_views(
                [view.select_channels(values) for view in views], inputs, scaling_dtype(dtype, device.dtype)
            )
            for values in (scale.shift, scale.divide)
        )
        target_scale = None
        if targets.is_floating_point():
            target_scale = (
                _scale_tensor(scale_of_targets.shift, targets, torch.float64),
                _scale_tensor(scale_of_targets.divide, targets, torch.float64),
            )
        if not data.views:
            self._scales[cache_key] = shift, divide, target_scale
        return Examples(inputs, targets, shift, divide, device.dtype, target_scale, device.torch_device)


def _to_tensor(x: Index) -> Tensor:
    return torch.from_numpy(x if x.flags.writeable else x.copy())


def _scale_tensor_for_views(views: Sequence[Sequence[float]], rows: Tensor | LazyRows, dtype: torch.dtype) -> Tensor:
    """Like `_scale_tensor`, for concatenated views. If the views' values differ, each row gets its own."""
    if all(values == views[0] for values in views):
        return _scale_tensor(views[0], rows, dtype)
    scale_by_view = torch.stack([_scale_tensor(values, rows, dtype) for values in views])
    return scale_by_view.repeat_interleave(len(rows) // len(views), 0)


def _scale_tensor(values: Sequence[float], rows: Tensor | LazyRows, dtype: torch.dtype) -> Tensor:
    """Return one value per channel or feature, shaped to broadcast against `rows`."""
    return torch.tensor(values, dtype=dtype).reshape(-1, *(1,) * (rows.ndim - 2))
