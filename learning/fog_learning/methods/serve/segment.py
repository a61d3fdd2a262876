"""The task that computes blocks for the entries of other nodes (ADR 33).

It takes rows only from the task before it in a chain that the coordinator has told, and sends them only to the next one, or their scores to the
chain's entry. It keeps nothing that an entry could not send again.
"""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Joined, Left, Machine, OpNumbers, Ran, RunOn, Send, Started, WakeAt
from fog_common.runtime.serving_events import Deployed, Offering, Requested, Respond
from fog_common.wire.serving.deployment import Deployment, ServingState
from fog_common.wire.serving.split import SplitState
from fog_learning.core.costs.cut_codecs import cut_name
from fog_learning.methods.serve.parts import TAG, BlockSpan, LoadedPart, NodeParts
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.prober import PINGS, Prober
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES
from fog_learning.serving.inference.op_table import Advance
from fog_learning.serving.inference.split_messages import FLIGHTS, Declined, LinkPing, LinkPong, Onward, Scores
from fog_learning.serving.inference.split_settings import row_bytes, tensor_before


class Leg(Struct, frozen=True, gc=False):
    """This task's place in a chain. after: '' at its end."""

    entry: str
    before: str
    after: str
    part: BlockSpan


class Arrival(Struct, frozen=True, gc=False):
    leg: Leg
    loaded: LoadedPart
    onward: Onward
    score_bytes: int


class HelperTask(Machine, kw_only=True):
    plan: Plan
    name: str
    prober: Prober
    model: str = ""
    links: tuple[str, ...] = ()
    parts: NodeParts = field(default_factory=NodeParts)
    legs: dict[int, Leg] = field(default_factory=dict)
    """By the key of their chain."""
    live: set[str] = field(default_factory=set)
    ready: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """Entry -> its chains that can be computed here."""
    serial: int = 0
    queue: list[Arrival] = field(default_factory=list)
    batch: list[Arrival] = field(default_factory=list)
    batches: int = 0

    def step(self, event: Event, now: float) -> list[Command]:
        commands = self._take(event, now)
        if self.queue and not self.batch:
            commands.append(self._begin_batch())
        if self.prober.gauges and self.parts.calm and (task := self.prober.due(now)):
            commands += [*self.prober.begin(task, now), WakeAt(self.prober.overdue_at or now)]
        return commands

    def serving(self) -> ServingState:
        parts = self.parts
        loaded = tuple(sorted({part.version for part in parts.wanted if part in parts.loaded}))
        split = SplitState(parts.block_s(), self.prober.figures())
        return ServingState(loaded=loaded, failed=parts.failures(), attempt=parts.attempt, loading=parts.loading, split=split)

    def _take(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, Onward() as onward):
                return self._admit(sender, onward)
            case Ran(("advance",)):
                batch, self.batch = self.batch, []
                return [self._pass_on(arrival, advance) for arrival, advance in zip(batch, event.result, strict=True)]
            case Failed(("advance",)):
                batch, self.batch = self.batch, []
                return [_decline(each.leg.entry, each.onward, "has failed to compute its blocks") for each in batch]
            case Ran() | Failed() if event.tag[0] == TAG:
                return self._changed() if self.parts.end(event) else [*self.parts.begin(self.plan)]
            case Delivered(sender, LinkPing(number)):
                return [self._pong(sender, number), *(self._probed(sender, now) if number else ())]
            case Delivered(sender, LinkPong(number)):
                return [self._offering()] if self.prober.take(sender, number, now) else []
            case Deployed(deployment):
                return self._deploy(deployment)
            case Started(roster):
                self.live = {peer.task for peer in roster}
            case Joined(peer):
                self.live.add(peer.task)
                return self._changed() if peer.slot < 0 else [self._pong(peer.task)]
            case Left(peer):
                self.live.discard(peer.task)
                self.queue = [each for each in self.queue if each.leg.entry != peer.task]
                return self._changed() if peer.slot < 0 else []
            case Requested(ticket):
                return [Respond(ticket, None)]
        return []

    # -- rows ------------------------------------------------------------------------------

    def _admit(self, sender: str, onward: Onward) -> list[Command]:
        if (leg := self.legs.get(onward.chain)) is None or leg.before != sender:
            return [_decline(sender, onward, "is not assigned to this chain")]
        if (loaded := self.parts.loaded.get(leg.part)) is None:
            return [_decline(leg.entry, onward, "has not loaded its blocks")]
        export, rows, ended = self.parts.releases[leg.part.version].export, onward.rows, onward.ended
        score_bytes = row_bytes(export.signature.outputs[0])
        counted = not ended.ends if sender == leg.entry else ended.open == rows.count
        if not (counted and rows.fits(tensor_before(export, leg.part.first), self.plan.activations) and ended.fits(score_bytes)):
            return [_decline(leg.entry, onward, f"has received rows from {sender} that do not fit")]
        if max(rows.count * row_bytes(tensor_before(export, leg.part.end)), max(rows.count, len(ended.ends)) * score_bytes) > MAX_TENSOR_BYTES:
            return [_decline(leg.entry, onward, "cannot send the outputs of so many rows")]
        sizes = [(each.leg.entry, len(each.onward.rows.data) + len(each.onward.ended.scores)) for each in self.queue]
        own = [size for entry, size in sizes if entry == leg.entry]
        room = self.plan.queue_bytes
        if len(own) >= 2 * FLIGHTS or sum(own) >= room or sum(size for _, size in sizes) >= room + MAX_TENSOR_BYTES:  # no entry alone fills it
            return [_decline(leg.entry, onward, "has a full queue")]
        self.queue.append(Arrival(leg, loaded, onward, score_bytes))
        return []

    def _begin_batch(self) -> RunOn:
        """The oldest flight, and those for the same blocks that fit into its batch."""
        (first, *others), self.queue = self.queue, []
        self.batch, rows = [first], first.onward.rows.count
        for each in others:
            if each.loaded == first.loaded and rows + each.onward.rows.count <= self.plan.max_batch:
                self.batch.append(each)
                rows += each.onward.rows.count
            else:
                self.queue.append(each)
        self.batches += 1
        numbers: OpNumbers = {"flops": first.loaded.flops * rows, "batch": self.batches, "activations": cut_name(self.plan.activations)}
        return RunOn("advance", {"session": first.loaded.session}, ("advance",), numbers, argument=[[each.onward.rows] for each in self.batch])

    def _pass_on(self, arrival: Arrival, advance: Advance) -> Send:
        leg, onward = arrival.leg, arrival.onward
        ended = onward.ended.then(advance.ended, arrival.score_bytes)
        if not advance.open.count:
            return Send(leg.entry, Scores(onward.flight, ended), newest=2 * FLIGHTS)
        further = Onward(onward.chain, onward.flight, advance.open, ended)
        return Send(leg.after, further, newest=2 * FLIGHTS * max(1, len(self.ready)))

    # -- chains ----------------------------------------------------------------------------

    def _deploy(self, deployment: Deployment) -> list[Command]:
        self.model, self.links, self.legs = deployment.model, deployment.links, {}
        for release in deployment.releases:
            for chain in release.split.chains if release.split is not None else ():
                tasks = (*chain.tasks, "")
                index = tasks.index(self.name)
                self.legs[chain.key] = Leg(chain.entry, tasks[index - 1], tasks[index + 1], BlockSpan.of(chain, self.name, release))
        self.parts.want({release.version: release for release in deployment.releases}, (leg.part for leg in self.legs.values()), deployment.attempt)
        return self._changed()

    def _changed(self) -> list[Command]:
        """Tell the entries whose chains have become ready here, or have ceased to be."""
        before, self.ready = self.ready, {}
        for key, leg in self.legs.items():
            if leg.part in self.parts.loaded and (not leg.after or leg.after in self.live):
                self.ready[leg.entry] = (*self.ready.get(leg.entry, ()), key)
        self.prober.watch(task for task in self.links if task in self.live)
        entries = [entry for entry in before | self.ready if before.get(entry) != self.ready.get(entry) and entry in self.live]
        return [*map(self._pong, entries), self._offering(), *self.parts.begin(self.plan)]

    def _pong(self, to: str, number: int = 0) -> Send:
        self.serial += 1
        return Send(to, LinkPong(number, self.serial, self.ready.get(to, ())), newest=PINGS)

    def _probed(self, sender: str, now: float) -> list[RunOn]:
        """A task measures its way here, so requests come: this task renews its own figures, too."""
        self.prober.uses += sender not in self.links
        return self.parts.time_again(self.plan, self.prober.every_s, now)

    def _offering(self) -> Offering:
        return Offering(self.model, settled=self.parts.settled)


def _decline(to: str, onward: Onward, why: str) -> Send:
    return Send(to, Declined(onward.flight, why), newest=2 * FLIGHTS)
