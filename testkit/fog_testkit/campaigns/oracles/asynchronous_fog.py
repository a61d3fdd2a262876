"""The test oracle that checks asynchronous fog learning after a simulation with injected faults.

In that method, clusters of nodes average their models, and the server applies the clusters' results as they arrive. The
oracle runs the job's ops (named tensor computations) in NumPy, on a small model in which each training leaves a
distinct mark. A slot is one node's numbered part of the training data, and version n is the server's model after n
rounds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np

from fog_learning.core.arrays import Array, Arrays
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.buffered import BufferedOracle
from fog_testkit.standins.integers import examples  # a made-up number of training examples for each slot

SLOTS: Final = 6
TOLERANCE: Final = 1e-6
"""The accepted error, since averaging by consensus is only approximate."""

Orders = Sequence[Sequence[Sequence[int]]]
"""For each round, the updates that it counted as (slot, local round, base). The base is the version trained from."""


class AsyncFogOracle(BufferedOracle):
    """Checks that the final model contains exactly the trainings that the job's history of rounds names.

    The model has two tensors. `marks[slot, version]` grows by 1 with each training of that slot that starts from that
    version of the model, and `w` moves towards a target.
    """

    def initial_arrays(self) -> Arrays:
        return Arrays({"w": np.zeros(4), "marks": np.zeros((SLOTS, self.job.train.rounds))})

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(np.float64)

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], dict[str, float]]:
        if op == "evaluate_local":
            return {}, {"accuracy": 0.5, "loss": 1.0, "examples": 10.0}
        if op != "train":
            return super().run(op, task, inputs, params)
        slot = int(params["slot"])
        round_number = int(params["round"])
        old_weights = inputs["weights"]
        marks = np.array(old_weights["marks"])
        # The op is not told which version it trains from. But a cluster's rounds are numbered by that version: rounds
        # 1 to `_period` descend from version 0, the next `_period` from version 1, and so on.
        marks[slot, (round_number - 1) // self._period] += 1
        new_w = old_weights["w"] + training_change(old_weights["w"], slot, round_number)
        return {"weights": Arrays({"w": new_w, "marks": marks})}, {"examples": float(examples(slot)), "loss": 1.0}

    @property
    def _period(self) -> int:
        """The number of rounds that a cluster runs internally for each result that it sends up."""
        return int(self.job.method.get("period", 1))

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Compare a finished job with its history.

        The verdict lists the differences, and says whether each round had the `rounds.buffer` updates that close it.
        """
        assert self.job.rounds is not None
        history = status["history"]
        violations = list(self.differences([record["order"] for record in history], self.decode(weights)))
        return Verdict(violations, all(record["updates"] == self.job.rounds.buffer for record in history))

    def differences(self, orders: Orders, result: Arrays) -> Iterator[str]:
        """Describe how the result differs from a replay of `orders`, the updates that each round counted."""
        assert self.job.rounds is not None
        history_trainings = [(slot, base) for order in orders for slot, _, base in order]
        if duplicates := {training for training in history_trainings if history_trainings.count(training) > 1}:
            yield f"the trainings (slot, version) {sorted(duplicates)} count twice"
        if self.job.compression is not None:
            # Error feedback spreads a training over later rounds, so its total weight can only be bounded.
            if result["marks"].max() > self._period * self.job.rounds.server_lr + TOLERANCE:
                yield f"a training has the weight {result['marks'].max()}"
            return
        model_trainings = {(int(slot), int(base)) for slot, base in np.argwhere(np.abs(result["marks"]) > TOLERANCE)}
        if model_trainings != set(history_trainings):
            yield (
                "the model and the history differ in the trainings (slot, "
                f"version) {sorted(model_trainings ^ set(history_trainings))}"
            )
        if self._period == 1:  # otherwise the history does not say which of its cluster's rounds a slot was in
            expected = self._replay(orders, self.job.rounds.server_lr)
            error = max(np.abs(result[name] - expected[name]).max() for name in expected)
            if error > TOLERANCE:
                yield f"the final weights differ by {error:.2g} from those of the order that the history names"

    def _replay(self, orders: Orders, server_lr: float) -> dict[str, Array]:
        """Recompute the final model, weighting each update by its examples and by 1 / sqrt(1 + staleness)."""
        models = [np.zeros(4)]
        marks = np.array(self.initial_arrays()["marks"])
        for version, order in enumerate(orders):
            total_examples = sum(examples(slot) for slot, _, _ in order)
            model = models[-1]
            for slot, _, base in order:
                share = server_lr * examples(slot) / total_examples / (1 + version - base) ** 0.5
                model = model + share * training_change(models[base], slot, base + 1)
                marks[slot, base] += share
            models.append(model)
        return {"w": models[-1], "marks": marks}


def training_change(w: Array, slot: int, round_number: int) -> Array:
    """Return the change that a training makes to `w`."""
    return (np.random.default_rng([slot, round_number]).standard_normal(len(w)) - w) / 4
