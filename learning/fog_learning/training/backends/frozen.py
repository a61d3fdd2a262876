"""The frozen base of a user's module: tensors that every node has, so that they need neither travel nor be checkpointed. Imports no torch.

A worker reports the base's digest after its preflight. If the coordinator then names that digest in `Inputs.frozen`, the backend's ops leave
the base out of their outputs, and the root's host puts it back when it hands in the result. Tensors that training changes after all do travel
(fog_learning.training.backends.unfreezing).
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
    """The tensors `names` of the first weights `initial_weights`.

    omits: False if the job only records their digest, and leaves nothing out. may_change: False if a job must fail when training changes one.
    """

    def __init__(
        self, initial_weights: Arrays, names: Collection[str], omit_from_messages: bool = True, may_change: bool = True
    ) -> None:
        self.names = frozenset(names)
        self.omittable_names = self.names if omit_from_messages else frozenset()
        self.initial_weights, self.may_change = initial_weights, may_change
        self._sent_blocks = {_block_of(name) for name in initial_weights if name not in self.names}
        hasher = blake3()
        for name in sorted(self.names):
            tensor = initial_weights[name]
            hasher.update(f"{name} {TYPE_NAMES[tensor.dtype]} {tensor.shape}\n".encode())
            hasher.update(tensor.ravel().view(np.uint8).data)
        self.digest: str | UnsetType = hasher.hexdigest(8) if self.names else UNSET
        """UNSET if nothing is frozen."""

    def omitted_names(self, inputs: Inputs | None) -> frozenset[str]:
        """Return the names that a job with these inputs leaves out of its weights."""
        return self.omittable_names if inputs is not None and inputs.frozen == self.digest else frozenset()

    def missing_tensors(self, model_tensor_names: Collection[str], names: Collection[str]) -> Arrays:
        """Return the first values of those of the base's tensors `names` that a model lacks.

        A model that leaves out whole blocks, as with `method.deep`, does not miss their tensors.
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
        """Join encoded weights with the base. Returns the whole model, encoded; None if the weights lack nothing of the base."""
        if not self.omittable_names or self.omittable_names <= (arrays := Arrays.decode(content)).keys():
            return None
        return Arrays(
            {name: tensor for name, tensor in self.initial_weights.items() if name in self.names or name in arrays}
            | arrays
        ).encode()


def _block_of(name: str) -> str:
    return name.partition(".")[0]


NO_FROZEN_BASE: Final = FrozenBase(Arrays(), ())


def may_have_frozen_base(job: JobFile) -> bool:
    """Return whether the job trains a user's module by a method whose ops take weights without the frozen tensors."""
    return (
        is_custom_model(job.model)
        and not is_pretrained(job.model)
        and not job.model.get("send_frozen")
        and method_of(job).learners
    )


def frozen_base(job: JobFile, initial_weights: Arrays, names: Collection[str]) -> FrozenBase:
    """Return the base of a job that `may_have_frozen_base`; NO_FROZEN_BASE if the method's settings need blocks that are frozen.

    If nodes keep blocks of their own (`method.layers`), the job leaves nothing out: their models are laid over the shared blocks.
    """
    method, plan = plan_of(job)
    if method.shared(plan):
        return FrozenBase(initial_weights, names, omit_from_messages=False)
    unfrozen_names = [name for name in initial_weights if name not in names]
    if method_problems(job, model_name(job.model), unfrozen_names):
        return NO_FROZEN_BASE
    return FrozenBase(
        initial_weights, names, may_change=not job.privacy.is_enabled
    )  # masks and noise cover a fixed set of tensors


def drop_tensors(arrays: Arrays, names: Collection[str]) -> Arrays:
    """Return the arrays that have none of these names, in the same memory."""
    return (
        Arrays({name: array for name, array in arrays.items() if name not in names}, arrays.frozen) if names else arrays
    )
