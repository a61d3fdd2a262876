"""Rows as they travel between nodes: packed only with the job's consent, and checked by each receiver.

A value of rows: x (rows, …) and y (rows,) as stored; shift and divide, which scale x; target_shift and target_divide for a regression.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from fog_common.errors import OpError, Refused
from fog_learning.backend.rows import Examples, SentRows, as_sent
from fog_learning.backend.tensors import TensorBackend
from fog_learning.ops.values import Weights


def pack_rows(backend: TensorBackend, slot: int, index: Tensor) -> Weights:
    """These training rows of a slot. index: int64. Refused without the job's consent."""
    if not backend.job.privacy.share_samples:
        raise Refused("rows stay on this node: the job does not set `privacy: {share_samples: true}`")
    rows = backend.rows.train(slot)
    value = Weights({"x": rows.x[index], "y": as_sent(rows.y[index], backend.models.spec.classes)})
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
        if x.shape[1:] != shape or not shift.shape == divide.shape == (shape[0], *(1,) * (len(shape) - 1)):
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
