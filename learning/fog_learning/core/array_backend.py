"""The backend, as a plain op may use it. Imports no torch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np

from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments, Op, resolve_function
from fog_learning.job.sections import JobFile


class ArrayBackend(Protocol):
    """Facts of a job's model and rows, without a module that computes."""

    @property
    def untrained_tensors(self) -> frozenset[str]:
        """Names of the model's tensors that no optimiser changes: buffers and frozen parameters."""
        ...

    def initial_arrays(self) -> Arrays:
        """The first weights of the whole model, frozen."""
        ...

    def dtype_of(self, name: str) -> np.dtype[Any]:
        """Of a tensor of the model; the job's dtype for any other name."""
        ...

    def count_rows(self, slot: int) -> int:
        """Training rows of a slot of this node."""
        ...


class OutputBackend(ArrayBackend, Protocol):
    """For ops on a model's outputs."""

    @property
    def outputs(self) -> int:
        """Numbers that the model gives for one row."""
        ...


class JobBackend(Protocol):
    """For ops that read the job, and may import code by a name from it."""

    @property
    def job(self) -> JobFile: ...

    @property
    def allow_models(self) -> Sequence[str]:
        """The factories and modules that a job may import on this node."""
        ...


def run_numpy_op(backend: ArrayBackend, op: Op, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Run an op whose values are Arrays. numpy does not warn of overflow or NaN meanwhile: the ops look for these themselves."""
    with np.errstate(all="ignore"):
        result: OpResult = resolve_function(op.function)(backend, task, dict(inputs), dict(params))
    return result
