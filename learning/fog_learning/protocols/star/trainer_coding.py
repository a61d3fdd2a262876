"""The part of a star's trainer that compresses: it makes the model of a call, and codes the update (docs/how-to/compress.md)."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Numbers, Ref, Run, Send
from fog_common.runtime.slots import Slots
from fog_learning.compression.descriptor import seed_of
from fog_learning.compression.error_feedback import Residual, SentUpdate
from fog_learning.compression.follower import Follower
from fog_learning.compression.held import HeldModel
from fog_learning.compression.messages import CHANGES
from fog_learning.job.scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.protocols.star.coded_messages import Behind, CatchUp, CodedCall, CodedUpdate, branch_at


class TrainerCoding(Struct):
    slot: int
    up: Scheme
    seed: int
    follower: Follower
    residual: Residual
    started: bool = False
    """The op that makes the first model has ended."""
    blocked: bool = False
    """The trainer's call waits for that op, or for a CatchUp."""
    asked: int = 0
    """The round of the question that is not answered yet; 0: none."""
    calls: int = 0
    """Heard so far."""
    base: HeldModel | None = None
    """The model of the running round."""
    examples: int = 0
    measured: Numbers = field(default_factory=dict)
    """These two of the training whose update is being coded."""
    called_at: float | None = None
    """With `up: auto`: job time of the newest call."""

    @classmethod
    def of(cls, job: JobFile, slot: int) -> TrainerCoding | None:
        """None unless the job compresses."""
        if (section := job.compression) is None:
            return None
        up, down = section.up_scheme or Scheme(), section.down_scheme or Scheme()
        late_rounds = job.stragglers.late_rounds if job.stragglers.late == "accept" else 0
        residual = Residual(section.feedback and up.codec != "sign", late_rounds)
        return cls(slot, up, job.seed, Follower("tcs" in (up.codec, down.codec)), residual, called_at=0.0 if section.up == "auto" else None)

    def hear(self, message: CodedCall | CatchUp, now: float) -> None:
        """Note the model and the receipt of a message, also during a training."""
        self.follower.take(message.model)
        self.calls += isinstance(message, CodedCall)
        if self.called_at is not None and isinstance(message, CodedCall):
            self.called_at = now
        if message.receipt is not None:
            self.residual.settle(message.receipt)
        elif isinstance(message, CodedCall) and message.receipts is not None:
            self.residual.hear(message.receipts, self.slot)
        if isinstance(message, CatchUp) or message.again or not self.asked < message.number <= self.asked + CHANGES:
            self.asked = 0

    def prepare(self, call: CodedCall, server: str) -> HeldModel | list[Command]:
        """The model of a call, or the commands that lead to it: an op with the tag ("followed", round), or a question."""
        digest, self.blocked = call.model.digest, False
        if self.started and (self.residual.informed or not call.train):
            self.base = self.follower.holds(digest)
            if self.base is not None:
                return self.base
            if (run := self.follower.follow(digest, ("followed", call.number))) is not None:
                return [run]
        self.blocked = True
        if self.asked or not self.started:
            return []
        self.asked = call.number
        return [Send(server, Behind(digest if self.reaches(digest) else self.follower.digest, self.calls, digest), latest=True)]

    def reaches(self, digest: int) -> bool:
        return self.follower.follow(digest, ()) is not None

    def encode(self, call: CodedCall, weights: Ref, examples: int, measured: Numbers) -> Run:
        """Code the trained weights, with the tag ("encoded", round)."""
        assert self.base is not None
        self.examples, self.measured, number = examples, measured, call.number
        return self.residual.encode(weights, self.base, call.up or self.up, number, seed_of(self.seed, self.slot, number), ("encoded", number))

    def encoded(self, number: int, refs: Mapping[str, Ref], numbers: Numbers, rating: Numbers, now: float) -> SentUpdate:
        assert self.base is not None
        sent = self.residual.encoded(number, self.base, refs, numbers)
        if self.called_at is not None:
            self.measured = {**self.measured, "busy_s": now - self.called_at}
        sent.examples, sent.numbers, sent.rating, self.base = self.examples, self.measured, rating, None
        return sent

    def message(self, sent: SentUpdate) -> CodedUpdate:
        return CodedUpdate(
            sent.round, sent.coded, sent.examples, Slots.of(self.slot), sent.numbers, branch_at(sent.base), sent.rating, stamp=sent.stamp
        )
