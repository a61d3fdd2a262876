"""The borders of an export, as runs of its blocks show them."""

from __future__ import annotations

from collections.abc import Mapping

from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import Border, Signature, TensorSpec
from fog_learning.serving.export.scale import SCALE_INPUTS
from fog_learning.serving.export.trial_run import ROWS, TrialSession, drawn_inputs


class Chain:
    """Takes the blocks of a model in order, and notes their borders while each takes exactly what the one before gives."""

    def __init__(self, signature: Signature) -> None:
        self._signature = signature
        self._plain = signature.batches and len(signature.inputs) == len(signature.outputs) == 1 and not signature.has_strings
        self._tensors: dict[str, TensorSpec] = {}

    def add(self, name: str, block: TrialSession) -> None:
        taken = next(reversed(self._tensors.values()), self._signature.inputs[0])
        scale = SCALE_INPUTS if self._signature.own_scale and not self._tensors else ()
        self._plain = self._plain and block.inputs == (taken,) and tuple(block.dtypes) == (taken.name, *scale) and len(block.outputs) == 1
        if self._plain and (tensor := given_tensor(block)):
            self._tensors[name] = tensor
        else:
            self._plain = False

    def borders(self, flops: Mapping[str, float]) -> dict[str, Border]:
        """{} unless the chain is plain. flops: by block, in order; those of a block that has lost its border count for the next one."""
        if not self._plain or tuple(self._tensors.values())[-1:] != self._signature.outputs:
            return {}
        summed, open_flops = {}, 0.0
        for name, own in flops.items():
            open_flops += own
            if name in self._tensors:
                summed[name], open_flops = open_flops, 0.0
        return {name: Border(tensor, summed.get(name, 0.0)) for name, tensor in self._tensors.items()}


def given_tensor(session: TrialSession) -> TensorSpec | None:
    """The first output of a model; None unless it has one row of a fixed shape for each row of the input."""
    try:
        one, several = (session.run(drawn_inputs(session, rows, 0))[0].shape for rows in (1, ROWS))
    except ConfigError:
        return None
    output = session.outputs[0]
    return TensorSpec(output.name, output.datatype, (-1, *one[1:])) if one[:1] == (1,) and several == (ROWS, *one[1:]) and len(one) <= 32 else None
