"""Checks the answer of a helper that has run the whole model, before the entry passes it on. Does no I/O."""

from __future__ import annotations

from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.serving.inference.checks import data_problem, is_media
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES, InferTensor, InferTensors, tensor_bytes
from fog_learning.serving.inference.photo_answers import photo_answer_problem


def outputs_fit(outputs: InferTensors, inputs: InferTensors, signature: Signature) -> bool:
    """Whether the model could have answered these validated inputs with tensors of such names, types and shapes."""
    if tensor_bytes(outputs) > MAX_TENSOR_BYTES or any(map(data_problem, outputs)):
        return False
    rows = inputs[0].shape[0] if inputs[0].shape else 1
    if signature.detector and is_media(inputs, signature):
        return photo_answer_problem(signature, outputs, rows) is None
    return len(outputs) == len(signature.outputs) and all(
        _fits(tensor, spec, rows, signature.batches) for tensor, spec in zip(outputs, signature.outputs, strict=True)
    )


def _fits(tensor: InferTensor, spec: TensorSpec, rows: int, batches: bool) -> bool:
    shapes = [(rows, *spec.shape[1:])]
    if not batches:  # it ran once, or row by row, which gives an output without a batch axis one
        shapes += [spec.shape, (rows, *spec.shape)]
    has_shape = any(shape_matches(tensor.shape, shape) for shape in shapes)
    return has_shape and (tensor.name, tensor.datatype) == (spec.name, spec.datatype)
