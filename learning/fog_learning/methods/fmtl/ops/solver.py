"""A node's computations in federated multi-task learning (MOCHA, Smith et al. 2017).

The node learns the last layer of its model by dual ascent, and the blocks of layers before it keep their initial
weights. `dual_ascent.py` has the mathematics.

The input `weights` is the call. It holds the node's last layer (`model`) and the `sum` that the node last sent, which
adds up each row's features weighted by its dual variables.
"""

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
from fog_learning.methods.fmtl.ops.dual_ascent import ascend, batch_rows
from fog_learning.methods.fmtl.ops.relations import with_last_layer
from fog_learning.training.backends.row_sources import Examples
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch_size
from fog_learning.training.local_loop import evaluate_rows


def ascend_duals(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take `steps` steps on the subproblem of the call, and return the new sum of duals as `weights`.

    `own` is the node's state: its `duals`, their `sum`, and under `rows` a checksum of the data that they belong to.
    The duals start at zero if the state is missing or the data has changed.

    The op reports the loss and duality gap of the call's model on the rows of these steps.
    """
    slot = backend.slot_of(task, params)
    steps = int(params["steps"])
    job = backend.job
    examples = backend.rows.train(slot)
    call = as_arrays(inputs["weights"])
    output_count = len(call["model"])
    checksum = _rows_checksum(examples)
    dual_state = Arrays({name: array.copy() for name, array in as_arrays(inputs.get("own") or {}).items()})
    if dual_state.get("rows") != checksum:
        dual_state = Arrays(
            {
                "duals": np.zeros((len(examples), output_count)),
                "sum": np.zeros(call["sum"].shape),
                "rows": np.array(checksum),
            }
        )
    order = stream("duals", job.seed, slot, int(params["round"])).permutation(len(examples))
    row_indices, batches = batch_rows(order, steps, job.train.batch_size)
    x, y = _last_layer_inputs(backend, examples, row_indices)
    targets = y.reshape(len(y), output_count).astype(np.float64) if job.regression else np.eye(output_count)[y]
    with np.errstate(all="ignore"):
        metrics = ascend(job.loss, call, dual_state, row_indices, x, targets, batches)
    if not isfinite(dual_state["sum"].sum()):
        raise OpError("the sum of the duals is not finite: the model's inputs are too large; see data.scale")
    update = Arrays({"sum": dual_state["sum"].astype(call["sum"].dtype)})
    outputs = {"weights": as_weights(update), "own": as_weights(dual_state)}
    return outputs, {**metrics, "examples": float(len(examples)), "steps": float(steps)}


def try_ascend(backend: TensorBackend, slot: int) -> None:
    """Dry-run the blocks before the last layer on one row."""
    _last_layer_inputs(backend, backend.rows.train(slot), np.arange(1))


def rate_last_layer(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Evaluate the call's model on the slot's held-out rows, as the op `evaluate_local` does."""
    model = with_last_layer(as_arrays(backend.models.initial_weights()), inputs["weights"]["model"].numpy())
    return {}, evaluate_rows(backend, backend.rows.held_out(backend.slot_of(task, params)), as_weights(model))


def _rows_checksum(examples: Examples) -> int:
    """Return a checksum that shows when the slot's rows have changed, for example because the job has more slots."""
    first_input, _ = examples.scaled_batch(slice(0, 1))
    targets_checksum = crc32(examples.y.numpy(force=True).tobytes())
    return crc32(first_input.numpy(force=True).tobytes(), targets_checksum)


def _last_layer_inputs(backend: TensorBackend, examples: Examples, rows: Array) -> tuple[Array, Array]:
    """Return the last layer's float64 inputs for these rows, with a column of ones for the bias, and their targets."""
    x, y = examples.scaled_batch(torch.from_numpy(rows))
    last_block = len(backend.models.spec.blocks) - 1
    if last_block != 0:
        feature_extractor = backend.models.module(0, last_block).eval()  # all blocks but the last
        backend.models.load(feature_extractor)  # with the initial weights
        with torch.no_grad():
            x = torch.cat(
                [feature_extractor(batch.to(backend.device)).cpu() for batch in x.split(evaluation_batch_size(backend))]
            )
    return np.column_stack([x.flatten(1).numpy(force=True), np.ones(len(x))]), y.numpy(force=True)
