"""The interfaces through which ops that need only numpy use their backend. This module does not import torch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np

from fog_common.telemetry.node_speed import NodeSpeed
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import BackendDefaults, OpResult
from fog_learning.core.op import Arguments, Op, resolve_function
from fog_learning.job.sections import JobFile


class ArrayBackend(Protocol):
    """Gives facts about a job's model and data, but no module that could compute with them."""

    @property
    def untrained_tensors(self) -> frozenset[str]:
        """Names of the model's tensors that no optimiser changes: buffers and frozen parameters."""
        ...

    def initial_arrays(self) -> Arrays:
        """Return the initial weights of the full model, read-only."""
        ...

    def dtype_of(self, name: str) -> np.dtype[Any]:
        """Return the dtype of one of the model's tensors, or the job's dtype for any other name."""
        ...

    def count_rows(self, slot: int) -> int:
        """Return the number of examples in one of this node's slots."""
        ...


class OutputBackend(ArrayBackend, Protocol):
    """The backend of ops that work on a model's outputs."""

    @property
    def outputs(self) -> int:
        """The number of values that the model outputs for one example."""
        ...


class JobBackend(Protocol):
    """The backend of ops that read the job, and may import code that it names."""

    @property
    def job(self) -> JobFile: ...

    @property
    def allow_models(self) -> Sequence[str]:
        """The Python modules and model-building functions that a job may import on this node."""
        ...


class ArrayBackendDefaults(BackendDefaults):
    """The defaults of a backend whose values are `Arrays`, and which has no benchmark of its own."""

    def speed(self) -> NodeSpeed:
        return NodeSpeed()

    def encode(self, value: Arrays) -> bytes | bytearray | memoryview:
        return value.encode()

    def decode(self, content: Any) -> Arrays:
        return Arrays.decode(content)


def run_numpy_op(backend: ArrayBackend, op: Op, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Run an op whose values are Arrays. `task` names the part of the job that asks for it, such as a trainer.

    numpy does not warn of overflow or NaN meanwhile, because the ops check for these themselves.
    """
    with np.errstate(all="ignore"):
        result: OpResult = resolve_function(op.function)(backend, task, dict(inputs), dict(params))
    return result
