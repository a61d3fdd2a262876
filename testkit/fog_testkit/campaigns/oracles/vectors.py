"""The base of the test oracles that need real tensors, such as those that check compressed jobs under injected faults.

An oracle is the backend of a simulated job, and runs its ops (named tensor computations). This one runs the real NumPy
ops, including the codecs, on a tiny model whose training is a formula of the round and the slot, which is the number of
a node's part of the data.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from fog_learning.compression.vectors import VectorLayout
from fog_learning.core.array_backend import run_numpy_op
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.base import SharesOracle
from fog_testkit.standins.shares_ops import examples

SHAPES: Final = {"a.weight": (12, 10), "a.bias": (12,)}
BUFFER_NAME: Final = "a.running_mean"
"""The model's only tensor that is not trained, like the running mean of a batch norm."""
TOLERANCE: Final = 1e-6
"""The relative error that an oracle accepts."""


class VectorOracle(SharesOracle):
    """A backend whose training moves part of the way to the slot's optimum, with noise seeded by slot and round.

    The base class runs fake ops on plain lists of numbers. Only its `evaluate` is used here, and its set `trainings`,
    which records each (slot, round) that was trained. `roster_size` is the number of nodes with data.
    """

    untrained_tensors = frozenset({BUFFER_NAME})

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self.method = method_of(job)
        self.dtype = np.dtype(job.train.dtype)
        self.form = VectorLayout(self.initial_arrays(), self.untrained_tensors)
        """Converts between the model's trained tensors and one flat vector."""

    def initial_arrays(self) -> Arrays:
        rng = np.random.default_rng(0)
        shapes = {**SHAPES, BUFFER_NAME: (2,)}
        tensors = {name: rng.normal(0, 0.1, shape).astype(self.dtype) for name, shape in shapes.items()}
        return Arrays(tensors, frozen=True)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return self.dtype

    def count_rows(self, slot: int) -> int:
        """Return the slot's made-up number of training examples."""
        return examples(slot)

    def optimum(self, slot: int) -> Array:
        return np.random.default_rng([1, slot]).normal(0, 0.1, sum(map(np.prod, self.form.shapes)))

    def train_step(self, weights: Arrays, slot: int, round_number: int) -> Arrays:
        vector = self.form.flatten(weights)
        noise = np.random.default_rng([2, slot, round_number]).normal(0, 0.01, len(vector))
        step = 0.1 * (self.optimum(slot) - vector) + noise
        return self.form.unflatten((vector + step).astype(self.dtype), {BUFFER_NAME: (weights[BUFFER_NAME] + slot) / 2})

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "train":
            slot = int(params["slot"])
            round_number = int(params["round"])
            self.trainings.add((slot, round_number))
            weights = self.train_step(inputs["weights"], slot, round_number)
            return {"weights": weights}, {"examples": float(examples(slot)), "loss": 1.0}
        if op == "evaluate":
            return super().run(op, task, {"weights": self.form.flatten(inputs["weights"]).tolist()}, params)
        return run_numpy_op(self, self.method.op(op), task, inputs, params)

    def encode(self, value: Any) -> bytes:
        return bytes(value.encode())

    def decode(self, content: Any) -> Arrays:
        return Arrays.decode(content)
