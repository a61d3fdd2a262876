"""The book of compressed gossip: both ends of each link must mix with the same two public copies, so that the weighted sum of all models stays."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fog_lab.campaigns.oracles.base import Verdict
from fog_lab.campaigns.oracles.gossip_result import LastModels, scores
from fog_lab.campaigns.oracles.vectors import TOLERANCE, VectorBook
from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile


class CopyBook(VectorBook):
    """No peer holds the copies of its neighbours. The book does, and compares each turn with x_i += step Σ W_ij (x̂_j − x̂_i)."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._copies: dict[bytes, list[Array]] = {}  # a share -> the copies that senders had behind it
        self.turns = 0
        self._last = LastModels()

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op == "evaluate":
            return {}, scores(inputs["weights"])
        before = self._values(inputs["value"]) if op == "public_mix" else None
        outputs, gives = super().run(op, task, inputs, numbers)
        self._last.ran(op, task, (outputs, gives))
        if before is not None:
            self._judge(task, self._values(outputs["value"]) - before, inputs, numbers, gives)
        if "public" in outputs and outputs["sent"] is not inputs.get("sent"):
            self._copies.setdefault(self.encode(outputs["sent"]), []).append(self._values(outputs["public"]))
        return outputs, gives

    def _values(self, model: Mapping[str, Array]) -> Array:
        return np.concatenate([model[name].reshape(-1) for name in self.form.names], dtype=np.float64)

    def _judge(self, task: str, moved: Array, inputs: Mapping[str, Any], numbers: Mapping[str, Any], gives: Mapping[str, float]) -> None:
        self.turns += 1
        own, links = self._values(inputs["public"]), range(sum(name.startswith("from") for name in inputs))
        rights = [np.zeros(len(own))]
        for link in links:
            step = float(numbers["step"]) * float(numbers[f"w{link}"])
            rights = [right + step * (copy - own) for right in rights for copy in self._copies[self.encode(inputs[f"from{link}"])]]
        error = min(float(np.linalg.norm(moved - right)) for right in rights) / float(np.linalg.norm(own))
        if "bad" in gives or error > TOLERANCE:
            self.violations.append(f"{task} has mixed with copies that are not those of its neighbours (error {error:.2g})")

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """status: as fogctl prints it."""
        wanted = len(list(slots))
        unmixed = [] if self.turns else ["no compressed turn has run"]
        violations = [*self.violations, *unmixed, *self._last.violations(status, self.decode(weights))]
        return Verdict(violations, all(record["updates"] == wanted for record in status["history"]))
