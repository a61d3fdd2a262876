"""Ops of a node that learns the last layer of its model by dual ascent. The blocks before it keep their first weights."""

from __future__ import annotations

from math import isfinite
from typing import Any
from zlib import crc32

import numpy as np
import torch

from fog_common.errors import OpError
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import as_arrays, as_weights
from fog_learning.data.random_streams import stream
from fog_learning.research.fmtl.ops.dual_ascent import ascend, batch_rows
from fog_learning.research.fmtl.ops.relations import with_last_layer
from fog_learning.training.backends.row_sources import Examples
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch
from fog_learning.training.local_loop import evaluate_rows


def ascend_duals(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """`steps` steps on the subproblem of the call `weights`. own: the duals and their sum; absent, or made of other rows: zeros.

    Gives the sum as `weights`, and loss and gap of the call's model on the rows of these steps.
    """
    slot, steps, job = backend.slot_of(task, numbers), int(numbers["steps"]), backend.job
    examples, call = backend.rows.train(slot), as_arrays(inputs["weights"])
    outputs, mark = len(call["model"]), _mark(examples)
    own = Arrays({name: array.copy() for name, array in as_arrays(inputs.get("own") or {}).items()})
    if own.get("rows") != mark:
        own = Arrays({"duals": np.zeros((len(examples), outputs)), "sum": np.zeros(call["sum"].shape), "rows": np.array(mark)})
    order = stream("duals", job.seed, slot, int(numbers["round"])).permutation(len(examples))
    rows, batches = batch_rows(order, steps, job.train.batch_size)
    x, y = _features(backend, examples, rows)
    targets = y.reshape(len(y), outputs).astype(np.float64) if job.regression else np.eye(outputs)[y]
    with np.errstate(all="ignore"):
        measured = ascend(job.loss, call, own, rows, x, targets, batches)
    if not isfinite(own["sum"].sum()):
        raise OpError("the sum of the duals is not finite: the model's inputs are too large; see data.scale")
    update = Arrays({"sum": own["sum"].astype(call["sum"].dtype)})
    return {"weights": as_weights(update), "own": as_weights(own)}, {**measured, "examples": float(len(examples)), "steps": float(steps)}


def try_ascend(backend: TensorBackend, slot: int) -> None:
    _features(backend, backend.rows.train(slot), np.arange(1))


def rate_last_layer(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """As evaluate_local, of the model in the call `weights`."""
    model = with_last_layer(as_arrays(backend.models.first_weights()), inputs["weights"]["model"].numpy())
    return {}, evaluate_rows(backend, backend.rows.held(backend.slot_of(task, numbers)), as_weights(model))


def _mark(examples: Examples) -> int:
    """Tells the slot's rows from those that it had before, e.g. in a smaller roster."""
    return crc32(examples.scaled(slice(0, 1))[0].numpy(force=True).tobytes(), crc32(examples.y.numpy(force=True).tobytes()))


def _features(backend: TensorBackend, examples: Examples, rows: Array) -> tuple[Array, Array]:
    """(inputs of the last layer and a 1 for its bias, in float64; targets)."""
    x, y = examples.scaled(torch.from_numpy(rows))
    if last := len(backend.models.spec.blocks) - 1:
        front = backend.models.module(0, last).eval()
        backend.models.load(front)
        with torch.no_grad():
            x = torch.cat([front(part.to(backend.device)).cpu() for part in x.split(evaluation_batch(backend))])
    return np.column_stack([x.flatten(1).numpy(force=True), np.ones(len(x))]), y.numpy(force=True)
