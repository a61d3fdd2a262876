"""The newest answers to requests with an id, for repeats.

The user who holds the most gives way. Otherwise the clients of HTTP would push out the answers of those who wait for the broker to return,
which are the ones that will be asked for again.
"""

from __future__ import annotations

from msgspec import Struct

from fog_learning.methods.serve.backlog import Caller
from fog_learning.methods.serve.plan import Plan
from fog_learning.serving.inference.messages import InferTensors, tensor_bytes


class KeptAnswer(Struct, frozen=True, array_like=True, gc=False):
    outputs: InferTensors
    version: int
    signature: bytes
    """As in RunningVersion."""
    until: float
    """Job time."""


class Remembered(Struct):
    answers: dict[str, dict[str, KeptAnswer]] = {}
    """By Caller.user and Caller.key, oldest first."""
    size_bytes: dict[str, int] = {}
    """By Caller.user."""

    def recall(self, caller: Caller, signature: bytes, now: float) -> KeptAnswer | None:
        """signature: of the version that would answer now. The client reads the outputs by it, so an answer of another one does not count."""
        kept = self.answers.get(caller.user, {}).get(caller.key)
        return kept if kept is not None and kept.signature == signature and now < kept.until else None

    def keep(self, plan: Plan, caller: Caller, answer: KeptAnswer) -> None:
        user, key = caller.user, caller.key
        if key in self.answers.get(user, ()):
            self._forget(user, key)
        if (size := tensor_bytes(answer.outputs)) <= plan.remember_mb << 20:
            self.answers.setdefault(user, {})[key] = answer
            self.size_bytes[user] = self.size_bytes.get(user, 0) + size
        while sum(self.size_bytes.values()) > plan.remember_mb << 20:
            self._forget(max(self.size_bytes, key=self.size_bytes.__getitem__))
        if sum(map(len, self.answers.values())) > plan.remember:
            self._forget(max(self.answers, key=lambda each: len(self.answers[each])))

    def _forget(self, user: str, key: str = "") -> None:
        """key: '' for the user's oldest."""
        answers = self.answers[user]
        self.size_bytes[user] -= tensor_bytes(answers.pop(key or next(iter(answers))).outputs)
        if not answers:
            del self.answers[user], self.size_bytes[user]
