"""The newest answers to requests with an id, for repeats."""

from __future__ import annotations

from msgspec import Struct

from fog_learning.inference.messages import InferTensors, tensor_bytes
from fog_learning.methods.serve.plan import Plan


class Remembered(Struct):
    answers: dict[str, tuple[InferTensors, int]] = {}
    """Caller.key -> (outputs, version), oldest first."""
    size_bytes: int = 0

    def first(self, plan: Plan, key: str, outputs: InferTensors, version: int) -> tuple[InferTensors, int]:
        """The answer that counts: this one, unless a repeat has overtaken it."""
        if key in self.answers:
            return self.answers[key]
        if (size := tensor_bytes(outputs)) <= plan.queue_bytes:
            self.answers[key] = outputs, version
            self.size_bytes += size
        while len(self.answers) > plan.remember or self.size_bytes > plan.queue_bytes:
            self.size_bytes -= tensor_bytes(self.answers.pop(next(iter(self.answers)))[0])
        return outputs, version
