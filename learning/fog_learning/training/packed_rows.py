"""Packs training rows for other nodes, and validates those that arrive. The job must allow sharing them.

Packed rows are a dict of tensors. `x` (rows, …) and `y` (rows,) are as stored, and the model takes (x - `shift`) /
`divide`. A regression also has `target_shift` and `target_divide`, which scale `y` in the same way.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from fog_common.errors import OpError, Refused
from fog_learning.core.torch_weights import Weights
from fog_learning.training.backends.row_sources import BatchSource, Examples, ReceivedRows, to_wire_targets
from fog_learning.training.backends.tensors import TensorBackend


def pack_rows(backend: TensorBackend, slot: int, index: Tensor | slice) -> Weights:
    """Pack the slot's training rows at `index` (int64). Raises Refused unless the job sets `privacy.share_samples`."""
    if not backend.job.privacy.share_samples:
        raise Refused("rows stay on this node: the job does not set `privacy: {share_samples: true}`")
    rows = backend.rows.train(slot)
    # Class labels travel in a small integer type, which depends on the number of classes.
    packed = Weights(
        {"x": rows.unscaled_inputs(index), "y": to_wire_targets(rows.y[index], backend.models.spec.classes)}
    )
    packed.update(shift=rows.shift, divide=rows.divide)
    if rows.target_scale is not None:
        packed["target_shift"], packed["target_divide"] = rows.target_scale
    return packed


def unpack_rows(backend: TensorBackend, packed: Mapping[str, Tensor]) -> Examples:
    """Return the rows that another node has packed."""
    # ReceivedRows holds rows by slot. There is only one here, so its number does not matter.
    return ReceivedRows({0: packed}, backend.device, backend.dtype, backend.models.spec.classes).train(0)


def validate_received_rows(backend: TensorBackend, packed: Mapping[str, Tensor]) -> None:
    """Raise OpError unless the job's model can train on the rows that another node has sent."""
    shape = backend.models.spec.input_shape
    outputs = backend.models.spec.classes  # for a regression, the number of targets
    try:
        x, y, shift, divide = (packed[name] for name in ("x", "y", "shift", "divide"))
        if x.shape[1:] != shape or not {shift.shape, divide.shape} <= _scale_shapes(shape):
            raise OpError(f"rows of shape {tuple(x.shape[1:])} were received, but the model takes {tuple(shape)}")
        regression = backend.job.regression
        if (
            len(y) != len(x)
            or y.numel() != len(x) * (outputs if regression else 1)
            or y.is_floating_point() != regression
        ):
            raise OpError(f"{len(x)} rows were received with targets of shape {tuple(y.shape)} and type {y.dtype}")
        if regression and {packed[name].numel() for name in ("target_shift", "target_divide")} != {outputs}:
            raise OpError("rows were received whose targets have a different scale")
        scaled = unpack_rows(backend, packed).scaled_batch(slice(None))
    except (KeyError, RuntimeError, TypeError) as error:
        raise OpError(f"invalid rows were received: {error}") from None
    if not all(bool(torch.isfinite(tensor).all()) for tensor in scaled):
        raise OpError("rows were received with values that are not finite")


def _scale_shapes(input_shape: tuple[int, ...]) -> set[tuple[int, ...]]:
    """Return the shapes that `shift` and `divide` may have: one value, or one for each column or channel."""
    other_axes = (1,) * (len(input_shape) - 1)
    return {(1, *other_axes), (input_shape[0], *other_axes)}


def rows_by_owner(rows: Weights) -> dict[int, dict[str, Tensor]]:
    """Group tensors named `SLOT.NAME` into packed rows by slot. Raises OpError for a name without a slot."""
    packed_by_slot: dict[int, dict[str, Tensor]] = {}
    for name, tensor in rows.items():
        slot, _, tensor_name = name.partition(".")
        if not slot.isdecimal():
            raise OpError(f"{name[:80]!r} names no slot")
        packed_by_slot.setdefault(int(slot), {})[tensor_name] = tensor
    return packed_by_slot


class SharedRows:
    """Gives the training loop a slot's local rows together with those that other slots have shared."""

    def __init__(self, backend: TensorBackend, shared: Weights) -> None:
        self._backend = backend
        self._shared = rows_by_owner(shared)

    def train(self, slot: int) -> BatchSource:
        local = self._backend.rows.train(slot)
        shared_batches = [
            unpack_rows(self._backend, packed).scaled_batch(slice(None))
            for owner, packed in self._shared.items()
            if owner != slot
        ]
        if not shared_batches:
            return local
        x, y = (torch.cat(tensors) for tensors in zip(*shared_batches, strict=True))
        return _LocalAndSharedRows(local, x, y)


class _LocalAndSharedRows:
    """Both kinds of rows under one index, with the local ones first."""

    def __init__(self, local: Examples, x: Tensor, y: Tensor) -> None:
        """`x` and `y` are the other slots' rows, already scaled and in host memory."""
        self._local = local
        self._x = x
        self._y = y

    def __len__(self) -> int:
        return len(self._local) + len(self._y)

    @property
    def y(self) -> Tensor:
        return torch.cat([self._local.y, self._y.reshape(-1, *self._local.y.shape[1:])])

    def take(self, index: Tensor) -> tuple[Tensor, Tensor]:
        is_shared = index >= len(self._local)
        local_x, local_y = self._local.scaled_batch(index[~is_shared])
        shared_index = index[is_shared] - len(self._local)
        x, y = local_x.new_empty(len(index), *local_x.shape[1:]), local_y.new_empty(len(index), *local_y.shape[1:])
        x[~is_shared], y[~is_shared] = local_x, local_y
        x[is_shared] = self._x[shared_index]
        y[is_shared] = self._y[shared_index].reshape(len(shared_index), *local_y.shape[1:])
        return x.to(self._local.device), y.to(self._local.device)
