"""The newest answers to requests with an id, for repeats."""

from __future__ import annotations

from msgspec import Struct

from fog_learning.inference.messages import InferTensors, tensor_bytes
from fog_learning.methods.serve.plan import Plan


class KeptAnswer(Struct, frozen=True, array_like=True, gc=False):
    outputs: InferTensors
    version: int
    signature: bytes
    """As in RunningVersion."""
    until: float
    """Job time."""


class Remembered(Struct):
    answers: dict[str, KeptAnswer] = {}
    """By Caller.key, oldest first."""
    size_bytes: int = 0

    def recall(self, key: str, signature: bytes, now: float) -> KeptAnswer | None:
        """signature: of the version that would answer now. The client reads the outputs by it, so an answer of another one does not count."""
        kept = self.answers.get(key)
        return kept if kept is not None and kept.signature == signature and now < kept.until else None

    def keep(self, plan: Plan, key: str, answer: KeptAnswer) -> None:
        if key in self.answers:
            self._forget(key)
        if (size := tensor_bytes(answer.outputs)) <= plan.remember_mb << 20:
            self.answers[key] = answer
            self.size_bytes += size
        while len(self.answers) > plan.remember or self.size_bytes > plan.remember_mb << 20:
            self._forget(next(iter(self.answers)))

    def _forget(self, key: str) -> None:
        self.size_bytes -= tensor_bytes(self.answers.pop(key).outputs)
