"""Compression of asynchronous rounds, on the parts of fog_learning.compression: one reference model at the server, a residual at each trainer."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Numbers, Ref, Run, Tag
from fog_learning.compression.descriptor import is_drawn, seed_of
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.follower import Follower
from fog_learning.compression.held import HeldModel, first
from fog_learning.compression.receipts import Receipts
from fog_learning.compression.reference import ReferenceModel
from fog_learning.compression.trail import ChangeTrail
from fog_learning.job.scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.protocols.buffered.messages import Base, CodedTurnCall, TurnUpdate
from fog_learning.protocols.buffered.stepping import SlotUpdate


def _schemes(job: JobFile) -> tuple[Scheme, Scheme]:
    """(up, down) of a checked job that compresses."""
    assert job.compression is not None
    up, down = job.compression.up_scheme, job.compression.down_scheme
    assert up is not None
    assert down is not None
    return up, down


class BufferCoding(Struct):
    """The server's part."""

    up: Scheme
    down: Scheme
    seed: int
    drawn: bool
    """Every node draws the same first weights."""
    receipts: Receipts = field(default_factory=Receipts)
    reference: ReferenceModel | None = None
    trail: ChangeTrail | None = None
    rebuilding: bool = False
    """The reference has no values yet."""
    first: int = 0
    """Digest of the first model, which every trainer can make."""
    holds: dict[int, int] = field(default_factory=dict)
    """Slot -> digest of the model of its last update; 0: the trainer needs a whole one."""
    coding: Ref | None = None
    """The next weights, while their change is being coded."""

    @classmethod
    def of(cls, job: JobFile) -> BufferCoding | None:
        """None unless the job compresses."""
        return None if job.compression is None else cls(*_schemes(job), job.seed, is_drawn(job))

    def begin(self, refs: Mapping[str, Ref], numbers: Numbers) -> Ref:
        """Takes the outputs of `held.first`; returns the first weights."""
        self.reference = ReferenceModel.begin(self.down, refs, numbers)
        self.first, self.trail = self.reference.held.digest, ChangeTrail.begin(self.reference, self.drawn)
        return self.reference.held.weights

    def rebuild(self) -> tuple[Ref, Run]:
        """Go on from a copy: (the weights, the op with the tag ("rebuilt",) that makes them). Their distance to the reference is lost."""
        assert self.trail is not None
        self.reference, run = self.trail.rebuild(self.down, False, ("rebuilt",))
        self.receipts.lose(self.trail.left)
        self.rebuilding, self.trail.left = True, 0.0
        return self.reference.held.weights, run

    def call(self, slot: int, turn: int, bases: tuple[Base, ...]) -> CodedTurnCall:
        assert self.reference is not None
        return CodedTurnCall(turn, bases, self.reference.since(self.holds.get(slot, self.first)), replace(self.receipts.of(slot), open_from=turn))

    def hear(self, slot: int, update: TurnUpdate) -> None:
        self.holds[slot] = update.digest
        if update.stamp is not None:
            self.receipts.hear(slot, update.stamp)

    def forget(self, slot: int) -> bool:
        """The trainer cannot follow; returns whether it was not sent a whole model yet."""
        held, self.holds[slot] = self.holds.get(slot, self.first), 0
        return bool(held)

    def advance(self, weights: Ref, number: int) -> list[Command]:
        """Code the change towards the weights of this round; the last op has the tag ("coded", number)."""
        assert self.reference is not None
        assert self.trail is not None
        self.coding = weights
        return [*self.trail.bind(("bound",)), self.reference.advance(weights, ("coded", number), seed_of(self.seed, -1, number))]

    def advanced(self, refs: Mapping[str, Ref], numbers: Numbers, counted: Iterable[SlotUpdate]) -> Ref:
        """Takes the outputs of that op; returns the round's weights."""
        assert self.reference is not None
        assert self.coding is not None
        assert self.trail is not None
        self.reference.advanced(refs, numbers)
        self.trail.add(self.reference)
        for each in counted:
            self.receipts.count(each.slot, each.update.turn, each.update.stamp.mark if each.update.stamp else 0)
        weights, self.coding = self.coding, None
        return self.reference.held.weights if self.reference.exact else weights


class TurnCoding(Struct):
    """A trainer's part."""

    up: Scheme
    seed: int
    residual: Residual
    follower: Follower = field(default_factory=Follower)
    drawn: bool = False
    """The first model was made."""
    wanted: int = 0
    """Digest of the model of the running turn."""
    made: list[TurnUpdate] = field(default_factory=list)
    """The updates that the residual remembers, as they were sent."""
    saves: int = 0

    @classmethod
    def of(cls, job: JobFile) -> TurnCoding | None:
        """None unless the job compresses."""
        return None if job.compression is None else cls(_schemes(job)[0], job.seed, Residual(job.compression.feedback))

    def hear(self, call: CodedTurnCall) -> TurnUpdate | None:
        """Note model and receipt. Returns an update that answers the call already: a second one would take its values from the residual twice."""
        self.follower.take(call.model)
        self.residual.settle(call.receipt)
        return next((update for update in self.made if update.turn == call.turn and update.base in call.bases), None)

    def prepare(self, tag: Tag) -> HeldModel | Run | None:
        """The wanted model, or the next op towards it, whose outputs `prepared` takes. None: the server must send it whole."""
        way = self.follower.holds(self.wanted) or self.follower.follow(self.wanted, tag)
        return first(tag) if way is None and not self.drawn else way

    def prepared(self, refs: Mapping[str, Ref], numbers: Numbers) -> None:
        if "bytes" in numbers:
            self.follower.begin(refs, numbers)
        else:
            self.follower.followed(refs, numbers)
        self.drawn = True

    def gives_up(self) -> bool:
        """The op of `prepare` has failed; returns whether a whole model may help."""
        whole, self.drawn = self.follower.whole, True
        self.follower.failed()
        return whole is None or whole.digest != self.wanted

    def encode(self, slot: int, turn: int, trained: Ref, base: Ref, tag: Tag) -> Run:
        return self.residual.encode(trained, HeldModel(self.wanted, base), self.up, turn, seed_of(self.seed, slot, turn), tag)

    def encoded(self, update: TurnUpdate, base: Ref, refs: Mapping[str, Ref], numbers: Numbers) -> TurnUpdate:
        """The update with its stamp. The trainer must save before it sends."""
        sent = self.residual.encoded(update.turn, HeldModel(self.wanted, base), refs, numbers)
        update = replace(update, digest=self.wanted, stamp=sent.stamp)
        stamps = [each.stamp for each in self.residual.sent]
        self.made = [each for each in [*self.made, update] if each.stamp in stamps]
        self.saves += 1
        return update
