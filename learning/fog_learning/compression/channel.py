"""How models and updates travel between a server and its clients: plain, or compressed (ADR 82). Pure.

These classes are the part of a channel that all protocols share. Each protocol adds its own messages to them, as in `protocols/star/server_channel.py`.
The plain forms have no state. A client is a number that the protocol chooses, usually its slot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import ClassVar, Final, TypeAlias

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import Blob, Command, Handle, Numbers, OpNumbers, Peer, Ran, Ref, Run, Tag
from fog_learning.compression.auto.chooser import SchemeChooser
from fog_learning.compression.change_log import HeldModel, first
from fog_learning.compression.descriptor import is_drawn, seed_of
from fog_learning.compression.error_feedback import Residual, SentUpdate
from fog_learning.compression.follower import Follower
from fog_learning.compression.messages import Delivery, Receipt, RoundReceipt, Stamp
from fog_learning.compression.receipts import Receipts
from fog_learning.compression.reference_model import ChangeTrail, ReferenceModel
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import merge, take

SERVER_OPS: Final = {
    "coded": "compressing the model",
    "bound": "compressing the model",
    "rebuilt": "rebuilding the model from the checkpoint's replica",
}
"""The first word of the tag of each op that a server channel starts, and what the op does, for an error message."""

Weighted: TypeAlias = tuple[Ref, float]
"""An update or a model, and its weight."""
CountedUpdate: TypeAlias = tuple[int, int, Stamp | None]
"""(client, the round for which the update was made, its stamp)"""


class PlainServerChannel:
    """Sends whole models and takes updates as they are. Its docstrings describe the interface of every server channel."""

    __slots__ = ()

    rebuilds: ClassVar[bool] = False
    """Replicas lack the models, which `rebuild` makes. An op behind a Save would bring them in, so ops stand before it and a restart repeats them."""
    rebuilding = False
    """The op of `rebuild` has not ended. Other ops may name its weights, but messages and checkpoints may not."""

    def first(self, tag: Tag, layers: str = "") -> Run:
        """Return the op that makes the first model."""
        return Run("init", {}, tag, {"layers": layers})

    def begin(self, refs: Mapping[str, Ref], numbers: Numbers) -> Ref:
        """Take the outputs of that op, and return the first weights."""
        return refs["weights"]

    def meet(self, peer: Peer) -> None:
        """Note a live client, whose number is `peer.slot`."""

    def adapt(self, number: int, loss: float, live: Collection[int], missed: Collection[int]) -> list[Command]:
        """Choose the codecs of the next round, before `publish`, and return metrics. missed: live clients that did not answer in time."""
        return []

    def publish(self, weights: Ref, number: int) -> list[Command]:
        """Prepare a round's new weights for sending. If this returns ops, the round closes when `ran` returns weights."""
        return []

    def ran(self, event: Ran) -> Ref | None:
        """Take the end of one of SERVER_OPS. After the last op of `publish`, return the weights from which the server goes on."""
        return None

    def as_received(self, weights: Ref) -> Ref:
        """Return the model that the clients hold in place of the published weights."""
        return weights

    def hear(self, client: int, stamp: Stamp | None) -> None:
        """Note any update, whether it counts or not."""

    def arrived(self, client: int, seconds: float, update: Ref | None, numbers: Numbers) -> None:
        """Note that an update of the open round came so long after its call."""

    def take(self, rules: Aggregation, update: Weighted, like: Ref, into: Handle, tag: Tag, base: HeldModel | None = None) -> tuple[Run, Ref | None]:
        """Return the op that checks an update, and the client's model if the rule keeps each one.

        Args:
            like: The server's weights.
            into: The round's sum if the rule adds updates up, and otherwise a place for the client's model.
            base: The model from which a compressed update was made; only tcs needs it.
        """
        return take(rules, update, like, into, tag), None if rules.streams else update[0]

    def merge(self, rules: Aggregation, models: Sequence[Weighted], like: Ref, total: Handle | None, tag: Tag, number: int) -> Run:
        """Return the op that makes one model of what `take` has kept or added up in round `number`."""
        return merge(rules, models, like, total, tag)

    def close(self, number: int, counted: Iterable[CountedUpdate]) -> None:
        """Note the updates that a round has counted."""

    def rebuild(self, weights: Ref | None, layers: str = "") -> tuple[Ref | None, list[Command]]:
        """Go on from a checkpoint or its replica: return the server's weights, and the op that makes the models which a replica lacks."""
        return weights, []

    @property
    def numbers(self) -> Numbers:
        """Figures for the record of a round."""
        return {}

    def note(self, live: Iterable[int] = ()) -> str:
        """Return a remark for the user, or ''."""
        return ""


class CompressedServerChannel(Struct, omit_defaults=True):
    """Sends coded changes of a reference model, decodes updates, and keeps the receipts that tell each client which of its updates count."""

    rebuilds: ClassVar[bool] = True
    up: Scheme
    down: Scheme
    """These two apply to every client without an entry in `schemes`."""
    allowed: list[Scheme]
    """The up schemes that the server decodes."""
    receipts: Receipts
    seed: int = 0
    step: float = 0.0
    """How far a vote moves each weight; 0 for a mean."""
    references: dict[str, ReferenceModel] = field(default_factory=dict)
    """By the name of their scheme. Empty before `begin`, and in a replica."""
    schemes: dict[int, tuple[Scheme, Scheme]] = field(default_factory=dict)
    """client -> (up, down)"""
    common: int = field(default=0, name="cast")
    """The digest of the first model, or of the last broadcast."""
    holds: dict[int, int] = field(default_factory=dict, name="told")
    """client -> digest of the model that it is taken to hold in place of `common`; 0: none. The protocol keeps this up to date."""
    running: int = field(default=0, name="coding")
    """The number of references whose next change is being coded."""
    drawn: bool = True
    """Every node draws the same first weights."""
    trail: ChangeTrail | None = None
    """Of the main reference."""
    rebuilding: bool = False
    chooser: SchemeChooser | None = None
    """With `up: auto`."""
    publishing: Ref | None = None
    """The true weights while their changes are being coded."""

    @classmethod
    def of(cls, job: JobFile, local_steps: int = 1) -> Self | None:
        """Return None unless the job compresses."""
        if (section := job.compression) is None:
            return None
        up, down = section.up_scheme or Scheme(), section.down_scheme or Scheme()
        step, chooser = section.step if up.codec == "sign" else 0.0, SchemeChooser.of(job, local_steps)
        return cls(up, down, [up], Receipts(job.stragglers.max_lateness), job.seed, step, drawn=is_drawn(job), chooser=chooser)

    def first(self, tag: Tag, layers: str = "") -> Run:
        return first(tag, layers)

    def begin(self, refs: Mapping[str, Ref], numbers: Numbers) -> Ref:
        self.references = {str(self.down): ReferenceModel.begin(self.down, refs, numbers, _remembers(self.up, self.down))}
        self.common, self.trail = self.main.held.digest, ChangeTrail.begin(self.main, self.drawn)
        if self.chooser is not None:
            self.chooser.values = int(numbers["bytes"]) // self.chooser.value_bytes
        return self.main.held.weights

    @property
    def main(self) -> ReferenceModel:
        return self.references[str(self.down)]

    def reference(self, client: int) -> ReferenceModel:
        """Return the reference model that this client follows."""
        return self.references[str(self.schemes[client][1])] if client in self.schemes else self.main

    # -- up: auto --------------------------------------------------------------------------

    def meet(self, peer: Peer) -> None:
        if self.chooser is not None:
            self.chooser.meet(peer)

    def place(self) -> None:
        """Choose the codecs of the clients that were met since the last time. This comes before they are called."""
        if self.chooser is not None and self.chooser.waiting and self.references:
            self.assign({client: self.chooser.schemes(client) for client in self.chooser.place()})

    def assign(self, schemes: Mapping[int, tuple[Scheme, Scheme]]) -> None:
        """Set the schemes (up, down) of these clients, from their next call on."""
        for client, (up, down) in schemes.items():
            if str(down) not in self.references:
                self.references[str(down)] = self.reference(client).fork(down)
            if up not in self.allowed:
                self.allowed.append(up)
            self.schemes[client] = up, down

    def adapt(self, number: int, loss: float, live: Collection[int], missed: Collection[int]) -> list[Command]:
        """Each down scheme goes on from the reference of its slowest live link, so that only faster ones may need a whole model."""
        if self.chooser is None:
            return []
        self.chooser.close(number, loss, live, missed)
        schemes = {client: self.chooser.schemes(client) for client in (*self.chooser.by_slowness(live), *self.schemes)}
        references: dict[str, ReferenceModel] = {}
        for client, (_, down) in schemes.items():
            if str(down) not in references:
                own = self.reference(client)
                references[str(down)] = own if own.scheme == down else own.fork(down)
        self.references, self.down = references, next(iter(references.values())).scheme
        self.assign(schemes)
        return [*self.chooser.measures(live)]

    def up_of(self, client: int) -> Scheme | None:
        """Return the codec that a call asks of this client; None if it is the job's."""
        return None if client not in self.schemes or self.schemes[client][0] == self.up else self.schemes[client][0]

    def calling(self, clients: Iterable[int], model: Delivery | None) -> None:
        """Note what these clients are sent, to measure their links. model: None if their answers will wait for more than that."""
        if self.chooser is not None:
            for client in clients:
                self.chooser.slots[client].down_bytes = None if model is None else self.reference(client).log.size_of(model)

    def arrived(self, client: int, seconds: float, update: Ref | None, numbers: Numbers) -> None:
        if self.chooser is not None and update is not None:
            self.chooser.hear(client, seconds, numbers.get("busy_s"), update.size if isinstance(update, Blob) else 0)

    # -- models ----------------------------------------------------------------------------

    def publish(self, weights: Ref, number: int) -> list[Command]:
        assert self.trail is not None
        used = {str(self.down), *(str(down) for _, down in self.schemes.values())}
        self.references = {name: reference for name, reference in self.references.items() if name in used}
        self.running, self.publishing = len(self.references), weights
        runs = [each.advance(weights, ("coded", number, name), seed_of(self.seed, -1, number)) for name, each in self.references.items()]
        return [*self.trail.bind(("bound", number)), *runs]

    def ran(self, event: Ran) -> Ref | None:
        assert self.trail is not None
        match event.tag:
            case ("bound", _):
                self.trail.bound(event.refs)
            case ("rebuilt",):
                self.rebuilding = False
            case ("coded", _, str(name)):
                self.references[name].advanced(event.refs, event.numbers)
                self.running -= 1
                if name == str(self.down):
                    self.trail.add(self.main)
                if not self.running:
                    weights, self.publishing = self.publishing, None
                    return self.main.held.weights if self.main.exact else weights
        return None

    def as_received(self, weights: Ref) -> Ref:
        return self.main.held.weights

    def deliver(self, client: int, holds: int | None = None) -> Delivery:
        """Return the way to the client's newest reference model from the model with the digest `holds`, by default the one it is taken to hold.

        A model that is being rebuilt cannot travel whole, so the client has to ask again.
        """
        way = self.reference(client).since(self.holds.get(client, self.common) if holds is None else holds)
        return Delivery(way.digest) if self.rebuilding and way.whole is not None else way

    def broadcast(self, clients: Collection[int]) -> Delivery | None:
        """Return the last change for one message to all these clients; None if their codecs differ."""
        if len({self.schemes.get(client, (self.up, self.down)) for client in clients}) > 1:
            return None
        reference = self.reference(client := next(iter(clients), -1))
        self.common, self.holds = reference.held.digest, {}
        self.calling(clients, reference.newest())
        return self.deliver(client, reference.before)

    # -- updates ---------------------------------------------------------------------------

    def hear(self, client: int, stamp: Stamp | None) -> None:
        if stamp is not None:
            self.receipts.hear(client, stamp)

    def take(self, rules: Aggregation, update: Weighted, like: Ref, into: Handle, tag: Tag, base: HeldModel | None = None) -> tuple[Run, Ref | None]:
        return decode(rules, update, like, into, tag, base, self.allowed, vote=self.step > 0)

    def merge(self, rules: Aggregation, models: Sequence[Weighted], like: Ref, total: Handle | None, tag: Tag, number: int) -> Run:
        return merge_decoded(rules, models, like, total, tag, step=self.step, seed=seed_of(self.seed, -1, number))

    def close(self, number: int, counted: Iterable[CountedUpdate]) -> None:
        marks = [(client, made, stamp.mark if stamp else 0) for client, made, stamp in counted]
        self.receipts.close(number, marks, max(0, number + 1 - self.receipts.late_rounds))

    # -- replicas (ADR 40) -----------------------------------------------------------------

    def copied(self) -> Self:
        """Return the channel for the replica of a checkpoint: without models, which `rebuild` makes from the trail."""
        return replace(self, references={})

    def rebuild(self, weights: Ref | None, layers: str = "") -> tuple[Ref | None, list[Command]]:
        """Without the true weights the server goes on from the reference model, and the distance between the two is lost."""
        if self.references or self.trail is None:
            return weights, []
        main, run = self.trail.rebuild(self.down, _remembers(self.up, self.down), ("rebuilt",), layers)
        self.references = {str(down): main.fork(down) for _, down in self.schemes.values()} | {str(self.down): main}
        self.rebuilding = True
        if weights is None:
            self.receipts.lose(self.trail.left)
            self.trail.left = 0.0
        return weights or main.held.weights, [run]

    @property
    def numbers(self) -> Numbers:
        return self.receipts.numbers

    def note(self, live: Iterable[int] = ()) -> str:
        return "; ".join(part for part in (*(self.chooser.lines(live) if self.chooser else ()), self.receipts.note()) if part)


def decode(
    rules: Aggregation, update: Weighted, like: Ref, into: Handle, tag: Tag, base: HeldModel | None, allowed: Iterable[Scheme], vote: bool = False
) -> tuple[Run, Ref | None]:
    """Take a compressed update as `PlainServerChannel.take` describes, at a server or at a head that relays its models."""
    refs = {"add": update[0], "like": like, **({} if base is None else base.context)}
    numbers: OpNumbers = {"allowed": ",".join(map(str, allowed))}
    if rules.streams:
        return Run("accumulate_coded", {**refs, "sum": into}, tag, {**numbers, "n": update[1], "vote": int(vote)}, {"sum": into}), None
    return Run("expand_update", refs, tag, numbers, {"weights": into}), into


def merge_decoded(rules: Aggregation, models: Sequence[Weighted], like: Ref, total: Handle | None, tag: Tag, **vote: float) -> Run:
    """Return the op that makes one model of what `decode` has kept or added up. Its sum holds changes, not models."""
    if not rules.streams:
        return merge(rules, models, like, total, tag)
    return Run("apply_sum", {"weights": like} if total is None else {"weights": like, "sum": total}, tag, dict(vote))


Model: TypeAlias = Ref | Delivery
"""A model as a call carries it: whole, or as the way to a reference model."""


class PlainClientChannel:
    """Trains on the model of the call and sends the result as it is. Its docstrings describe the interface of every client channel."""

    __slots__ = ()

    def fetch(self, model: Model, tag: Tag, layers: str = "") -> Ref | Run | None:
        """Return the weights of a call, or the next op towards them, after which `fetch` is called again. None: the server must be asked."""
        return None if isinstance(model, Delivery) else model

    def skip(self, number: int, model: Model, tag: Tag, up: Scheme | None = None) -> Run | None:
        """Return the op of `encode` if the client is to send its residual without training (Residual.full)."""
        return None

    def encode(self, number: int, model: Model, trained: Ref, tag: Tag, examples: int, numbers: Numbers, up: Scheme | None = None) -> Run | None:
        """Return the op that makes the update of weights which were trained from `model`; None if they travel as they are.

        Args:
            examples, numbers: Of the training; they stay with the update.
            up: The codec that the call asks for in place of the job's.
        """
        return None

    def note(self) -> str:
        """Return a remark for the user, or ''."""
        return ""


class CompressedClientChannel(Struct):
    """Follows the server's reference model, and encodes updates with error feedback."""

    slot: int
    up: Scheme
    seed: int
    follower: Follower
    residual: Residual
    started: bool = False
    """The op that makes the first model has ended, or this task cannot run it."""
    blocked: bool = False
    """A call waits for that op, or for the server's answer."""
    asked: int = 0
    """The round of the question that is not answered yet; 0: none."""
    calls: int = 0
    """Calls heard so far. The protocol keeps these three, if it needs them."""
    base: HeldModel | None = None
    examples: int = 0
    measured: Numbers = field(default_factory=dict)
    """These three belong to the update that is being encoded."""
    called_at: float | None = None
    """With `up: auto`: the job time of the newest call."""

    @classmethod
    def of(cls, job: JobFile, slot: int) -> Self | None:
        """Return None unless the job compresses."""
        if (section := job.compression) is None:
            return None
        up, down = section.up_scheme or Scheme(), section.down_scheme or Scheme()
        residual = Residual(section.feedback and up.codec != "sign", job.stragglers.max_lateness)
        return cls(slot, up, job.seed, Follower(_remembers(up, down)), residual, called_at=0.0 if section.up == "auto" else None)

    def hear(self, model: Delivery, receipt: Receipt | RoundReceipt | None, called_at: float | None = None) -> None:
        """Note the model and the receipt of any message, also during a training. called_at: the time, if the message is a call."""
        self.follower.take(model)
        if not self.follower.log.model_bytes and isinstance(model.whole, Blob):  # it bounds the changes that are kept
            self.follower.log.model_bytes = model.whole.size
        if self.called_at is not None and called_at is not None:
            self.called_at = called_at
        if isinstance(receipt, Receipt):
            self.residual.settle(receipt)
        elif receipt is not None:
            self.residual.hear(receipt, self.slot)

    def repeat(self, number: int, model: Model) -> SentUpdate | None:
        """Return the update that was made for this round and model already. A second one would take its values from the residual twice."""
        return self.residual.find(number, _digest(model))

    def fetch(self, model: Model, tag: Tag, layers: str = "") -> Ref | Run | None:
        if (held := self.follower.holds(_digest(model))) is not None:
            return held.weights
        return self.follower.follow(_digest(model), tag) or (None if self.started else first(tag, layers))

    def fetched(self, event: Ran) -> None:
        """Take the end of an op of `fetch`, or of `change_log.first`."""
        if "bytes" in event.numbers:
            self.follower.begin(event.refs, event.numbers)
        else:
            self.follower.followed(event.refs, event.numbers)
        self.started = True

    def failed(self, model: Model) -> bool:
        """Note that such an op has failed, and return whether to `fetch` again. It is no use if the model came whole."""
        whole, self.started = self.follower.whole, True
        self.follower.failed()
        return whole is None or whole.digest != _digest(model)

    def skip(self, number: int, model: Model, tag: Tag, up: Scheme | None = None) -> Run | None:
        if not self.residual.full:
            return None
        last = self.residual.sent[-1]
        return self.encode(number, model, self._held(model).weights, tag, last.examples, last.numbers, up)

    def encode(self, number: int, model: Model, trained: Ref, tag: Tag, examples: int, numbers: Numbers, up: Scheme | None = None) -> Run:
        self.base, self.examples, self.measured = self._held(model), examples, numbers
        return self.residual.encode(trained, self.base, up or self.up, number, seed_of(self.seed, self.slot, number), tag)

    def encoded(self, number: int, event: Ran, now: float) -> SentUpdate:
        """Take the end of the op of `encode`. The machine must save before it sends the update."""
        assert self.base is not None
        sent = self.residual.encoded(number, self.base, event.refs, event.numbers)
        if self.called_at is not None:
            self.measured = {**self.measured, "busy_s": now - self.called_at}
        sent.examples, sent.numbers, self.base = self.examples, self.measured, None
        return sent

    def note(self) -> str:
        return self.residual.note()

    def _held(self, model: Model) -> HeldModel:
        """A client that follows newer models while it trains names its own by `HeldModel.whole`."""
        if (held := self.follower.holds(_digest(model))) is not None:
            return held
        assert isinstance(model, Delivery)
        assert model.whole is not None
        return HeldModel(model.digest, model.whole, model.known)


ServerChannel: TypeAlias = PlainServerChannel | CompressedServerChannel
PLAIN_SERVER: Final = PlainServerChannel()


def _digest(model: Model) -> int:
    assert isinstance(model, Delivery)
    return model.digest


def _remembers(up: Scheme, down: Scheme) -> bool:
    return "tcs" in (up.codec, down.codec)
