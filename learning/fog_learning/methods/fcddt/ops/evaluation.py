"""The ops with which the fronts of `fcddt` evaluate the model through its parts."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from fog_common.errors import OpError
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.data.box_targets import label_map_shape
from fog_learning.methods.fcddt.ops.parts import TAIL, parts_of
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import compute_metrics, label_map_metrics, label_map_sums
from fog_learning.training.segments import forward_in_eval_mode, segment_batch_size, unpack_activations


def front_evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Advance a front's evaluation by one batch of held-out rows.

    It adds the trunk's `features` for the previous batch to `outputs`, in place, and returns the activations (B, Z) of
    batch number `batch` as `rows`. After the last batch it instead reports the metrics of all held-out rows, in the
    form of `evaluation_sums`.
    """
    parts, is_central = parts_of(backend), backend.job.evaluation.where == "central"
    held_out = backend.rows.test() if is_central else backend.rows.held_out(backend.slot_of(task, params))
    has_maps = bool(label_map_shape(held_out.stored()[1]))
    batch_size = segment_batch_size(backend, parts.blocks[parts.last][0])
    batch = int(params["batch"])
    outputs = inputs["outputs"] if batch else Weights()
    if batch:
        _, y = held_out.take(slice((batch - 1) * batch_size, batch * batch_size))
        output = unpack_activations("z", inputs["features"], backend, "float32")
        if len(output) != len(y):
            raise OpError(f"outputs of {len(output)} rows came back for a batch of {len(y)}")
        if parts.plan.u_shaped:
            output = _evaluate_part(backend, TAIL, inputs, output)
        if has_maps:
            for name, value in label_map_sums(backend, output, y).items():
                outputs[name] = torch.tensor(value, dtype=torch.float64) + outputs.get(name, 0)
        else:
            outputs[f"output{batch}"] = output.cpu()
            outputs[f"loss{batch}"] = backend.loss.total(output, y).cpu()
    if batch * batch_size < len(held_out):
        x, _ = held_out.take(slice(batch * batch_size, (batch + 1) * batch_size))
        return {"rows": Weights({"z": _evaluate_part(backend, 0, inputs, x)}), "outputs": outputs}, {}
    if not len(held_out):
        return {"outputs": outputs}, {EXAMPLES: 0.0}
    if has_maps:
        sums = {name: float(total) for name, total in outputs.items()}
        return {"outputs": Weights()}, label_map_metrics(backend, held_out, sums)
    all_outputs = torch.cat([outputs[f"output{batch_number}"] for batch_number in range(1, batch + 1)])
    loss = sum(float(outputs[f"loss{batch_number}"]) for batch_number in range(1, batch + 1))
    # The metrics of a regression are computed on unscaled values.
    metrics = compute_metrics(backend, *held_out.in_original_unit(all_outputs))
    return {"outputs": Weights()}, {**metrics, "loss": loss / len(held_out), EXAMPLES: float(len(held_out))}


def trunk_evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return as `features` a `part`'s outputs for a front's held-out `rows`."""
    activations = unpack_activations("z", inputs["rows"], backend, "float32")
    features = _evaluate_part(backend, int(params["part"]), inputs, activations)
    return {"features": Weights({"z": features})}, {}


def _evaluate_part(backend: TensorBackend, part: int, inputs: dict[str, Any], value: Tensor) -> Tensor:
    parts = parts_of(backend)
    with torch.no_grad():
        return forward_in_eval_mode(parts.module(part), parts.parameters(part, inputs, grad=False), value.clone())
