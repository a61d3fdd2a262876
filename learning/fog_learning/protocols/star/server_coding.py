"""The part of a star's server that compresses: it codes the calls, decodes the updates and keeps the receipts (docs/how-to/compress.md)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Cast, Command, Handle, Numbers, OpNumbers, Ref, Run, Send, Tag
from fog_learning.compression.auto.chooser import SchemeChooser
from fog_learning.compression.descriptor import allowing, is_drawn, seed_of
from fog_learning.compression.messages import Delivery
from fog_learning.compression.receipts import Receipts
from fog_learning.compression.reference import ReferenceModel
from fog_learning.compression.trail import ChangeTrail
from fog_learning.job.scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.protocols.star.coded_messages import Behind, CatchUp, CodedCall, CodedUpdate, branch_at
from fog_learning.protocols.star.messages import Part, RoundCall, Update


class ServerCoding(Struct, omit_defaults=True):
    up: Scheme
    down: Scheme
    """These two for every trainer without an entry in `schemes`."""
    allowed: list[Scheme]
    """Up schemes that the server decodes."""
    receipts: Receipts
    seed: int = 0
    step: float = 0.0
    """Of a vote; 0 for a mean."""
    references: dict[str, ReferenceModel] = field(default_factory=dict)
    """By the name of their scheme."""
    schemes: dict[int, tuple[Scheme, Scheme]] = field(default_factory=dict)
    """slot -> (up, down)"""
    cast: int = 0
    """Digest of the model of the last call to all."""
    told: dict[int, int] = field(default_factory=dict)
    """slot -> digest of the last model that the trainer alone was sent since then."""
    marks: dict[tuple[int, int], int] = field(default_factory=dict)
    """(slot, round) -> mark, of the updates that the open round has taken."""
    coding: int = 0
    """References whose next change is being coded."""
    drawn: bool = True
    """Every node draws the same first weights."""
    trail: ChangeTrail | None = None
    """Of the main reference."""
    rebuilding: bool = False
    """The references have no values yet."""
    chooser: SchemeChooser | None = None
    """With `up: auto`."""

    @classmethod
    def of(cls, job: JobFile, local_steps: int = 1) -> ServerCoding | None:
        """None unless the job compresses."""
        if (section := job.compression) is None:
            return None
        up, down, chooser = section.up_scheme or Scheme(), section.down_scheme or Scheme(), SchemeChooser.of(job, local_steps)
        late_rounds = job.stragglers.late_rounds if job.stragglers.late == "accept" else 0
        return cls(up, down, [up], Receipts(late_rounds), job.seed, section.step if up.codec == "sign" else 0.0, drawn=is_drawn(job), chooser=chooser)

    @property
    def main(self) -> ReferenceModel:
        return self.references[str(self.down)]

    def begin(self, refs: Mapping[str, Ref], numbers: Numbers) -> Ref:
        """Takes the outputs of `held.first`; returns the first weights."""
        self.references = {str(self.down): ReferenceModel.begin(self.down, refs, numbers, self._remembers)}
        self.cast, self.trail = self.main.held.digest, ChangeTrail.begin(self.main, self.drawn)
        if self.chooser is not None:
            self.chooser.values = int(numbers["bytes"]) // self.chooser.value_bytes
        return self.main.held.weights

    @property
    def _remembers(self) -> bool:
        return "tcs" in (self.up.codec, self.down.codec)

    def rebuild(self, layers: str, lost: bool) -> Run:
        """Go on from a copy, which has no references; the op has the tag ("rebuilt",). lost: the copy lacks the true weights, too."""
        assert self.trail is not None
        main, run = self.trail.rebuild(self.down, self._remembers, ("rebuilt",), layers)
        self.references = {str(down): main.fork(down) for _, down in self.schemes.values()} | {str(self.down): main}
        self.rebuilding = True
        if lost:
            self.receipts.lose(self.trail.left)
            self.trail.left = 0.0
        return run

    def assign(self, schemes: Mapping[int, tuple[Scheme, Scheme]]) -> None:
        """Set the schemes (up, down) of these slots, from their next call on."""
        for slot, (up, down) in schemes.items():
            if str(down) not in self.references:
                self.references[str(down)] = self._reference(slot).fork(down)
            if up not in self.allowed:
                self.allowed.append(up)
            self.schemes[slot] = up, down

    def choose(self, number: int, loss: float, live: Collection[int], missed: Collection[int]) -> None:
        """Let the chooser set the schemes of the next round, before `advance`; arguments as of its `close`.

        Each down scheme goes on from the reference of its slowest live link, so that only faster ones may need a whole model.
        """
        assert self.chooser is not None
        self.chooser.close(number, loss, live, missed)
        schemes = {slot: self.chooser.schemes(slot) for slot in (*self.chooser.by_slowness(live), *self.schemes)}
        references: dict[str, ReferenceModel] = {}
        for slot, (_, down) in schemes.items():
            if str(down) not in references:
                own = self._reference(slot)
                references[str(down)] = own if own.scheme == down else own.fork(down)
        self.references, self.down = references, next(iter(references.values())).scheme
        self.assign(schemes)

    def is_newest(self, slot: int, digest: int) -> bool:
        """Whether this is the newest model of the slot's reference."""
        return bool(self.references) and self._reference(slot).held.digest == digest

    def _calling(self, slots: Iterable[int], reference: ReferenceModel, model: Delivery | None) -> None:
        """Tell the chooser the bytes of these slots' calls. model: None if their answers will wait for more than the call."""
        if self.chooser is not None:
            size_bytes = None if model is None else reference.log.size_of(model)
            for slot in slots:
                self.chooser.slots[slot].down_bytes = size_bytes

    def _reference(self, slot: int) -> ReferenceModel:
        return self.references[str(self.schemes[slot][1])] if slot in self.schemes else self.main

    # -- down ------------------------------------------------------------------------------

    def advance(self, weights: Ref, number: int) -> list[Command]:
        """Code the changes towards the weights of a closed round; `advanced` takes the end of each op, whose tag is ("coded", number, name)."""
        used = {str(self.down), *(str(down) for _, down in self.schemes.values())}
        self.references = {name: reference for name, reference in self.references.items() if name in used}
        self.coding = len(self.references)
        assert self.trail is not None
        runs = [each.advance(weights, ("coded", number, name), seed_of(self.seed, -1, number)) for name, each in self.references.items()]
        return [*self.trail.bind(("bound", number)), *runs]

    def advanced(self, name: str, refs: Mapping[str, Ref], numbers: Numbers) -> bool:
        """Returns whether this was the last one."""
        self.references[name].advanced(refs, numbers)
        self.coding -= 1
        if name == str(self.down) and self.trail is not None:
            self.trail.add(self.main)
        return not self.coding

    def coded(self, commands: list[Command], live: Mapping[str, int], joined: str = "") -> list[Command]:
        """The commands with a CodedCall for each RoundCall. live: trainer -> slot; joined: a trainer that has just joined, or is called again."""
        if self.chooser is not None and self.chooser.waiting and self.references:
            self.assign({slot: self.chooser.schemes(slot) for slot in self.chooser.place()})
        coded: list[Command] = []
        for command in commands:
            match command:
                case Send(task, RoundCall() as call):
                    coded.append(self._call(task, live[task], call, task == joined))
                case Cast(_, RoundCall() as call):
                    coded += self._cast(call, live)
                case _:
                    coded.append(command)
        return coded

    def _cast(self, call: RoundCall, live: Mapping[str, int]) -> list[Command]:
        if len({self.schemes.get(slot, (self.up, self.down)) for slot in live.values()}) > 1:
            return [self._call(task, slot, call) for task, slot in live.items()]
        slot = next(iter(live.values()), -1)
        reference = self._reference(slot)
        self.cast, self.told = reference.held.digest, {}
        self._calling(live.values(), reference, reference.newest())
        return [Cast("trainer", replace(self._common(call, slot), receipts=self.receipts.newest), latest=True)]

    def _call(self, task: str, slot: int, call: RoundCall, again: bool = False) -> Send:
        """A trainer that has joined holds what the server cannot know; it gets the last change, and asks if that is not enough."""
        reference, coded = self._reference(slot), replace(self._common(call, slot), receipt=self.receipts.of(slot), again=again)
        if not again:
            coded = replace(coded, model=self._way(reference, self.told.get(slot, self.cast)))
        self.told[slot] = reference.held.digest
        self._calling([slot], reference, None if again else coded.model)
        return Send(task, coded, latest=True)

    def _common(self, call: RoundCall, slot: int) -> CodedCall:
        up, reference = self.schemes[slot][0] if slot in self.schemes else self.up, self._reference(slot)
        return CodedCall(
            call.number, self._way(reference, reference.before), train=call.train, rate=call.rate, gain=call.gain, up=None if up == self.up else up
        )

    def _way(self, reference: ReferenceModel, digest: int) -> Delivery:
        """A model that is being rebuilt cannot travel: the trainer asks again."""
        way = reference.since(digest)
        return Delivery(way.digest) if self.rebuilding and way.whole is not None else way

    def answer(self, task: str, slot: int, behind: Behind) -> list[Command]:
        if not self.references:
            return []
        reference = self._reference(slot)
        self.told[slot] = reference.held.digest
        self._calling([slot], reference, None)
        return [Send(task, CatchUp(behind.calls, self._way(reference, behind.holds), self.receipts.of(slot)), latest=True)]

    # -- up --------------------------------------------------------------------------------

    def hear(self, update: Update) -> None:
        if isinstance(update, CodedUpdate) and update.stamp is not None:
            self.receipts.hear(update.slots.members[0], update.stamp)

    def arrived(self, update: Update, seconds: float) -> None:
        """An update of the open round came so long after its opening."""
        if self.chooser is not None and update.weights is not None:
            size_bytes = update.weights.size if isinstance(update.weights, Blob) else 0
            self.chooser.hear(update.slots.members[0], seconds, update.numbers.get("busy_s"), size_bytes)

    def note(self, live: Iterable[int]) -> str:
        return "; ".join(part for part in (*(self.chooser.lines(live) if self.chooser else ()), self.receipts.note()) if part)

    def base_of(self, update: Update) -> ReferenceModel | None:
        """None if the update was made from another model than those of the open round."""
        return next((each for each in self.references.values() if branch_at(each.held.digest) == update.branch), None)

    def take(self, update: Update, n: float, like: Ref, into: Handle, streams: bool, tag: Tag) -> Run:
        """Decode and check an update. streams: add it to the sum `into` with the weight n; otherwise `into` becomes `like` + the update."""
        assert update.weights is not None
        self.marks[update.slots.members[0], update.round] = update.stamp.mark if isinstance(update, CodedUpdate) and update.stamp else 0
        base = self.base_of(update)
        refs = {"add": update.weights, "like": like, **({} if base is None else base.held.context)}
        numbers: OpNumbers = {"allowed": allowing(self.allowed)}
        if not streams:
            return Run("expand_update", refs, tag, numbers, {"weights": into})
        return Run("accumulate_coded", {**refs, "sum": into}, tag, {**numbers, "n": n, "vote": int(self.step > 0)}, {"sum": into})

    def mean(self, weights: Ref, total: Handle | None, number: int, tag: Tag, into: dict[str, Handle]) -> Run:
        """The weights moved by the mean of the updates in `total`, or by their vote."""
        refs: dict[str, Ref] = {"weights": weights, **({} if total is None else {"sum": total})}
        return Run("apply_sum", refs, tag, {"step": self.step, "seed": seed_of(self.seed, -1, number)}, into)

    def close(self, number: int, parts: Iterable[Part]) -> None:
        """The round has counted these updates."""
        counted = [(slot, made, self.marks[slot, made]) for made, (slot,), _ in parts]
        self.receipts.close(number, counted, max(0, number + 1 - self.receipts.late_rounds))
        self.marks = {}
