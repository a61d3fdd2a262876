"""Finds where an exported ONNX model can be split between nodes for inference.

The model has been cut into blocks of consecutive layers, and a cut point is the tensor that one block passes to the
next. Each block is run on random rows (examples) in a `ProbeSession`, a thin wrapper of onnxruntime, to observe the
shape of that tensor. The `Signature` describes the full model's inputs and outputs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import CutPoint, Signature, TensorSpec
from fog_learning.serving.export.probe import PROBE_ROWS, ProbeSession, random_inputs
from fog_learning.serving.export.scale import SCALE_INPUTS

_MAX_AXES: Final = 32
"""The most axes that a TensorSpec may have."""


class CutPointCollector:
    """Collects cut points from a model's blocks, which are added in order.

    The model has cut points only if it is sequential, meaning that each block takes exactly the output of the one
    before.
    """

    def __init__(self, signature: Signature) -> None:
        self._signature = signature
        # `batches` means that the rows are independent of each other, so that requests can be batched.
        self._is_sequential = (
            signature.batches and len(signature.inputs) == len(signature.outputs) == 1 and not signature.has_strings
        )
        self._block_outputs: dict[str, TensorSpec] = {}

    def add_block(self, name: str, block: ProbeSession) -> None:
        expected_input = next(reversed(self._block_outputs.values()), self._signature.inputs[0])
        # If each node normalises its data differently (`own_scale`), the first block also takes the node's parameters.
        # `block.inputs` leaves those out, whereas `block.dtypes` has an entry for every input.
        scale_inputs = SCALE_INPUTS if self._signature.own_scale and not self._block_outputs else ()
        self._is_sequential = (
            self._is_sequential
            and block.inputs == (expected_input,)
            and tuple(block.dtypes) == (expected_input.name, *scale_inputs)
            and len(block.outputs) == 1
        )
        if self._is_sequential and (tensor := batched_output_spec(block)):
            self._block_outputs[name] = tensor
        else:
            self._is_sequential = False

    def cut_points(self, flops: Mapping[str, float]) -> dict[str, CutPoint]:
        """Return the cut point after each block, or an empty dict if the model is not sequential.

        `flops` is by block, in order. The FLOPs of a block without a cut point count towards the next block.
        """
        ends_at_model_output = tuple(self._block_outputs.values())[-1:] == self._signature.outputs
        if not self._is_sequential or not ends_at_model_output:
            return {}
        flops_by_cut_point = {}
        pending_flops = 0.0
        for name, block_flops in flops.items():
            pending_flops += block_flops
            if name in self._block_outputs:
                flops_by_cut_point[name] = pending_flops
                pending_flops = 0.0
        return {
            name: CutPoint(tensor, flops_by_cut_point.get(name, 0.0)) for name, tensor in self._block_outputs.items()
        }


def batched_output_spec(session: ProbeSession) -> TensorSpec | None:
    """Return the model's first output, or None unless it has one fixed-shape row for each input row.

    It finds out by running one random row, and then a batch of them, both from seed 0.
    """
    try:
        single_shape, batch_shape = (session.run(random_inputs(session, rows, 0))[0].shape for rows in (1, PROBE_ROWS))
    except ConfigError:
        return None
    output = session.outputs[0]
    row_shape = single_shape[1:]
    if single_shape[:1] != (1,) or batch_shape != (PROBE_ROWS, *row_shape) or len(single_shape) > _MAX_AXES:
        return None
    return TensorSpec(output.name, output.datatype, (-1, *row_shape))
