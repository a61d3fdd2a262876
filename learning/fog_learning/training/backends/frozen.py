"""The frozen base of a user's torch module: the tensors that training does not change. Does not import torch.

Every node already has them, so they need not be sent or checkpointed. A worker reports the base's digest when it checks
the job before its start. If the coordinator then names that digest in `Inputs.frozen`, a part of the description that
all nodes share, training and aggregation leave the base out of their outputs. The server's worker adds it back when it
submits the final model. Tensors that are unfrozen later are sent like any others (see
`fog_learning.training.backends.unfreezing`).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import numpy as np
from blake3 import blake3
from msgspec import UNSET, UnsetType

from fog_common.wire.data.inputs import Inputs
from fog_common.wire.tensors import Buffer
from fog_learning.core.arrays import TYPE_NAMES, Arrays
from fog_learning.core.registry import method_of, plan_of
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile
from fog_learning.models import is_custom_model, model_name
from fog_learning.training.backends.model_outline import method_problems


class FrozenBase:
    """The tensors of `initial_weights` that `names` lists as frozen.

    If `omit_from_messages` is False, the job only records their digest and still sends them. If `may_change` is False,
    the job fails when training changes one.
    """

    def __init__(
        self, initial_weights: Arrays, names: Collection[str], omit_from_messages: bool = True, may_change: bool = True
    ) -> None:
        self.names = frozenset(names)
        self.omittable_names = self.names if omit_from_messages else frozenset()
        self.initial_weights = initial_weights
        self.may_change = may_change
        self._sent_blocks = {_block_of(name) for name in initial_weights if name not in self.names}
        hasher = blake3()
        for name in sorted(self.names):
            tensor = initial_weights[name]
            hasher.update(f"{name} {TYPE_NAMES[tensor.dtype]} {tensor.shape}\n".encode())
            hasher.update(tensor.ravel().view(np.uint8).data)
        self.digest: str | UnsetType = hasher.hexdigest(8) if self.names else UNSET
        """The digest of the frozen tensors, or UNSET if there are none."""

    def omitted_names(self, inputs: Inputs | None) -> frozenset[str]:
        """Return the names that a job with these inputs leaves out of its weights."""
        return self.omittable_names if inputs is not None and inputs.frozen == self.digest else frozenset()

    def missing_tensors(self, model_tensor_names: Collection[str], names: Collection[str]) -> Arrays:
        """Return the initial values of those tensors in `names` that a model lacks.

        If the model leaves out entire blocks, their tensors do not count as missing. That happens to the blocks that
        the job file lists in `method.deep`, which are sent only in some rounds.
        """
        absent_blocks = self._sent_blocks - {_block_of(name) for name in model_tensor_names}
        return Arrays(
            {
                name: self.initial_weights[name]
                for name in sorted(names)
                if name not in model_tensor_names and _block_of(name) not in absent_blocks
            },
            frozen=True,
        )

    def complete(self, content: Buffer) -> bytearray | memoryview | None:
        """Add the base to encoded weights, and return the encoded full model. Return None if nothing is missing."""
        if not self.omittable_names:
            return None
        arrays = Arrays.decode(content)
        if self.omittable_names <= arrays.keys():
            return None
        return Arrays(
            {name: tensor for name, tensor in self.initial_weights.items() if name in self.names or name in arrays}
            | arrays
        ).encode()


def _block_of(name: str) -> str:
    return name.partition(".")[0]


NO_FROZEN_BASE: Final = FrozenBase(Arrays(), ())


def may_have_frozen_base(job: JobFile) -> bool:
    """Return whether the job trains a user's module, by a method that can do without the frozen tensors. Those with the
    flag `learners` reach the model only to initialise, train and evaluate it.
    """
    return (
        is_custom_model(job.model)
        and not is_pretrained(job.model)
        and not job.model.get("send_frozen")
        and method_of(job).learners
    )


def frozen_base(job: JobFile, initial_weights: Arrays, names: Collection[str]) -> FrozenBase:
    """Return the base of a job for which `may_have_frozen_base` holds.

    It is NO_FROZEN_BASE if the method's settings need blocks that are frozen. If nodes keep personalised blocks
    (`method.layers`), nothing is omitted, because their models are overlaid on the shared blocks.
    """
    method, plan = plan_of(job)  # the plan is the method's settings
    if method.shared(plan):  # only some blocks are shared
        return FrozenBase(initial_weights, names, omit_from_messages=False)
    unfrozen_names = [name for name in initial_weights if name not in names]
    # Ask whether the method could train a model that had only the unfrozen tensors.
    if method_problems(job, model_name(job.model), unfrozen_names):
        return NO_FROZEN_BASE
    # Secure aggregation's masks and DP noise cover a fixed set of tensors.
    return FrozenBase(initial_weights, names, may_change=not job.privacy.is_enabled)


def drop_tensors(arrays: Arrays, names: Collection[str]) -> Arrays:
    """Return the arrays whose names are not in `names`, without copying them."""
    if not names:
        return arrays
    return Arrays({name: array for name, array in arrays.items() if name not in names}, arrays.frozen)
