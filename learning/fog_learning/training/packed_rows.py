"""Rows as they travel between nodes: packed only with the job's consent, and checked by each receiver.

A value of rows: x (rows, …) and y (rows,) as stored; shift and divide, which scale x; target_shift and target_divide for a regression.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from fog_common.errors import OpError, Refused
from fog_learning.core.torch_weights import Weights
from fog_learning.training.backends.row_sources import Examples, SentRows, Takeable, as_sent
from fog_learning.training.backends.tensors import TensorBackend


def pack_rows(backend: TensorBackend, slot: int, index: Tensor) -> Weights:
    """These training rows of a slot. index: int64. Refused without the job's consent."""
    if not backend.job.privacy.share_samples:
        raise Refused("rows stay on this node: the job does not set `privacy: {share_samples: true}`")
    rows = backend.rows.train(slot)
    value = Weights({"x": rows.stored(index), "y": as_sent(rows.y[index], backend.models.spec.classes)})
    value.update(shift=rows.shift, divide=rows.divide)
    if rows.targets is not None:
        value["target_shift"], value["target_divide"] = rows.targets
    return value


def sent_rows(backend: TensorBackend, value: Mapping[str, Tensor]) -> Examples:
    """Rows that another node packed."""
    return SentRows({0: value}, backend.device, backend.dtype, backend.models.spec.classes).train(0)


def require_rows(backend: TensorBackend, value: Mapping[str, Tensor]) -> None:
    """OpError unless the job's model can learn from the rows that another node sent."""
    shape, outputs = backend.models.spec.input_shape, backend.models.spec.classes
    try:
        x, y, shift, divide = (value[name] for name in ("x", "y", "shift", "divide"))
        if x.shape[1:] != shape or not {shift.shape, divide.shape} <= {(first, *(1,) * (len(shape) - 1)) for first in (1, shape[0])}:
            raise OpError(f"rows of shape {tuple(x.shape[1:])} were received, but the model takes {tuple(shape)}")
        regression = backend.job.regression
        if len(y) != len(x) or y.numel() != len(x) * (outputs if regression else 1) or y.is_floating_point() != regression:
            raise OpError(f"{len(x)} rows were received with targets of shape {tuple(y.shape)} and type {y.dtype}")
        if regression and {value[name].numel() for name in ("target_shift", "target_divide")} != {outputs}:
            raise OpError("rows were received whose targets have a different scale")
        taken = sent_rows(backend, value).scaled(slice(None))
    except (KeyError, RuntimeError, TypeError) as error:
        raise OpError(f"invalid rows were received: {error}") from None
    if not all(bool(torch.isfinite(each).all()) for each in taken):
        raise OpError("rows were received with values that are not finite")


def rows_by_owner(rows: Weights) -> dict[int, dict[str, Tensor]]:
    """Owner -> its value of rows. OpError for a name without a slot."""
    parts: dict[int, dict[str, Tensor]] = {}
    for name, tensor in rows.items():
        slot, _, rest = name.partition(".")
        if not slot.isdecimal():
            raise OpError(f"{name[:80]!r} names no slot")
        parts.setdefault(int(slot), {})[rest] = tensor
    return parts


class SharedRows:
    """Rows of a slot and those of others, as one set."""

    def __init__(self, backend: TensorBackend, shared: Weights) -> None:
        self._backend, self._shared = backend, rows_by_owner(shared)

    def train(self, slot: int) -> Takeable:
        own = self._backend.rows.train(slot)
        others = [sent_rows(self._backend, value).scaled(slice(None)) for owner, value in self._shared.items() if owner != slot]
        return _Both(own, *(torch.cat(each) for each in zip(*others, strict=True))) if others else own


class _Both:
    def __init__(self, own: Examples, x: Tensor, y: Tensor) -> None:
        """x, y: of others, scaled, in host memory."""
        self._own, self._x, self._y = own, x, y

    def __len__(self) -> int:
        return len(self._own) + len(self._y)

    @property
    def y(self) -> Tensor:
        return torch.cat([self._own.y, self._y.reshape(-1, *self._own.y.shape[1:])])

    def take(self, index: Tensor) -> tuple[Tensor, Tensor]:
        theirs = index >= len(self._own)
        own_x, own_y = self._own.scaled(index[~theirs])
        others = index[theirs] - len(self._own)
        x, y = own_x.new_empty(len(index), *own_x.shape[1:]), own_y.new_empty(len(index), *own_y.shape[1:])
        x[~theirs], y[~theirs] = own_x, own_y
        x[theirs], y[theirs] = self._x[others], self._y[others].reshape(len(others), *own_y.shape[1:])
        return x.to(self._own.device), y.to(self._own.device)
