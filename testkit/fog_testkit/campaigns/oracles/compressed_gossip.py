"""The test oracle that checks compressed gossip after a simulation with injected faults.

The method is CHOCO-Gossip (Koloskova, Stich and Jaggi 2019). A peer's public copy x̂ is the approximation of its model
x that its compressed messages have conveyed. Both ends of each link must mix with the same two public copies, so that
the weighted sum of all models is preserved. The oracle sees this by running the ops (named tensor computations) of all
peers, each of which is one task with one slot, a numbered part of the training data.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.gossip_result import GossipResultOracle, fingerprint_metrics
from fog_testkit.campaigns.oracles.vectors import TOLERANCE, VectorOracle


class CodedGossipOracle(VectorOracle):
    """Compares each mixing step with x_i += step Σ W_ij (x̂_j − x̂_i), where W holds the mixing weights.

    No peer stores its neighbours' public copies, so the oracle tracks them itself.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._public_copies: dict[bytes, list[Array]] = {}  # a sent value -> its senders' public copies
        self.iterations = 0
        self._last_models = GossipResultOracle()
        """Records the peers' last models, against which the job's result is checked."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        """Run an op, and check it if it is a mixing step (`public_mix`).

        Among the op's tensors, `value` is the peer's x, `public` its x̂, and `sent` its compressed message.
        """
        if op == "evaluate":  # made-up metrics that tell different models apart
            return {}, fingerprint_metrics(inputs["weights"])
        before = self._flatten(inputs["value"]) if op == "public_mix" else None
        outputs, metrics = super().run(op, task, inputs, params)
        self._last_models.record_op(op, task, (outputs, metrics))
        if before is not None:
            self._check_mixing(task, self._flatten(outputs["value"]) - before, inputs, params, metrics)
        if "public" in outputs and outputs["sent"] is not inputs.get("sent"):
            self._public_copies.setdefault(self.encode(outputs["sent"]), []).append(self._flatten(outputs["public"]))
        return outputs, metrics

    def _flatten(self, model: Mapping[str, Array]) -> Array:
        """Join the model's trained tensors into one vector, in the order of the layout `self.form`."""
        return np.concatenate([model[name].reshape(-1) for name in self.form.trained_names], dtype=np.float64)

    def _check_mixing(
        self,
        task: str,
        change: Array,
        inputs: Mapping[str, Any],
        params: Mapping[str, Any],
        metrics: Mapping[str, float],
    ) -> None:
        """Check the `change` that one mixing step made to a peer's model.

        The input from{i} is what neighbour i sent, and the param w{i} its mixing weight. Equal messages may stand for
        different public copies, so any combination of them is accepted. The metric `bad` means that the op refused a
        message.
        """
        self.iterations += 1
        local_copy = self._flatten(inputs["public"])
        link_count = sum(name.startswith("from") for name in inputs)
        expected_changes = [np.zeros(len(local_copy))]
        for link in range(link_count):
            step = float(params["step"]) * float(params[f"w{link}"])
            expected_changes = [
                expected + step * (copy - local_copy)
                for expected in expected_changes
                for copy in self._public_copies[self.encode(inputs[f"from{link}"])]
            ]
        smallest_distance = min(float(np.linalg.norm(change - expected)) for expected in expected_changes)
        error = smallest_distance / float(np.linalg.norm(local_copy))
        if "bad" in metrics or error > TOLERANCE:
            self.violations.append(
                f"{task} has mixed with copies that are not those of its neighbours (error {error:.2g})"
            )

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check a finished job, given its status and its final weights.

        The verdict lists the violations, and says whether every round counted every slot's update.
        """
        slot_count = len(list(slots))
        never_mixed = [] if self.iterations else ["no compressed turn has run"]
        violations = [*self.violations, *never_mixed, *self._last_models.violations(status, self.decode(weights))]
        return Verdict(violations, all(record["updates"] == slot_count for record in status["history"]))
