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
from fog_learning.models import is_own, model_name
from fog_learning.training.backends.model_outline import method_problems


class FrozenBase:
    """The tensors `names` of the first weights `first`.

    omits: False if the job only records their digest, and leaves nothing out. may_change: False if a job must fail when training changes one.
    """

    def __init__(self, first: Arrays, names: Collection[str], omits: bool = True, may_change: bool = True) -> None:
        self.names = frozenset(names)
        self.omittable = self.names if omits else frozenset()
        self.first, self.may_change = first, may_change
        self._sent_blocks = {_block_of(name) for name in first if name not in self.names}
        hashed = blake3()
        for name in sorted(self.names):
            tensor = first[name]
            hashed.update(f"{name} {TYPE_NAMES[tensor.dtype]} {tensor.shape}\n".encode())
            hashed.update(tensor.ravel().view(np.uint8).data)
        self.digest: str | UnsetType = hashed.hexdigest(8) if self.names else UNSET
        """UNSET if nothing is frozen."""

    def omitted(self, inputs: Inputs | None) -> frozenset[str]:
        """Return the names that a job with these inputs leaves out of its weights."""
        return self.omittable if inputs is not None and inputs.frozen == self.digest else frozenset()

    def missing(self, model: Collection[str], names: Collection[str]) -> Arrays:
        """Return the first values of those of the base's tensors `names` that a model lacks.

        A model that leaves out whole blocks, as with `method.deep`, does not miss their tensors.
        """
        left_out = self._sent_blocks - {_block_of(name) for name in model}
        return Arrays({name: self.first[name] for name in sorted(names) if name not in model and _block_of(name) not in left_out}, frozen=True)

    def complete(self, content: Buffer) -> bytearray | memoryview | None:
        """Join encoded weights with the base. Returns the whole model, encoded; None if the weights lack nothing of the base."""
        if not self.omittable or self.omittable <= (given := Arrays.decode(content)).keys():
            return None
        return Arrays({name: tensor for name, tensor in self.first.items() if name in self.names or name in given} | given).encode()


def _block_of(name: str) -> str:
    return name.partition(".")[0]


NO_BASE: Final = FrozenBase(Arrays(), ())


def may_have_base(job: JobFile) -> bool:
    """Return whether the job trains a user's module by a method whose ops take weights without the frozen tensors."""
    return is_own(job.model) and not is_pretrained(job.model) and not job.model.get("send_frozen") and method_of(job).learners


def frozen_base(job: JobFile, first: Arrays, names: Collection[str]) -> FrozenBase:
    """Return the base of a job that `may_have_base`; NO_BASE if the method's settings need blocks that are frozen.

    If nodes keep blocks of their own (`method.layers`), the job leaves nothing out: their models are laid over the shared blocks.
    """
    method, plan = plan_of(job)
    if method.shared(plan):
        return FrozenBase(first, names, omits=False)
    rest = [name for name in first if name not in names]
    if method_problems(job, model_name(job.model), rest):
        return NO_BASE
    return FrozenBase(first, names, may_change=not job.privacy.protects)  # masks and noise cover a fixed set of tensors


def without(arrays: Arrays, names: Collection[str]) -> Arrays:
    """Return the arrays that have none of these names, in the same memory."""
    return Arrays({name: array for name, array in arrays.items() if name not in names}, arrays.frozen) if names else arrays
