"""The entry of a model that is run by blocks: it computes the first ones, and sends the rows that have not ended along a chain (ADR 33).

A request stays here until it has its reply. If its chain breaks, it goes back into the queue, and takes the next chain that is ready.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Joined, Left, OpNumbers, Ran, RunOn, Send, Started, Woke
from fog_common.telemetry.inference_counters import ROWS
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.serving.split import SplitState
from fog_common.wire.text import printable
from fog_learning.core.costs.cut_codecs import cut_name
from fog_learning.methods.serve.backlog import Admitted
from fog_learning.methods.serve.chains import EntryWay, Ways
from fog_learning.methods.serve.entry import EntryTask
from fog_learning.methods.serve.parts import TAG, BlockSpan, NodeParts
from fog_learning.methods.serve.prober import PINGS, Prober
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES, InferRefusal, InferRequest, InferTensor, InferTensors, RefusalReason
from fog_learning.serving.inference.op_table import Advance
from fog_learning.serving.inference.split_messages import (
    EARLY,
    FAILED,
    FLIGHTS,
    NOT_FINITE,
    Declined,
    LinkPing,
    LinkPong,
    Onward,
    PackedRows,
    RowEnds,
    Scores,
)

AGAIN_S: Final = 2.0
"""Time between two questions to a segment that is not ready."""
QUIET_S: Final = 1.0
"""Longest wait of a measurement for a moment without flights; then new batches wait for it."""
MOST_VERSIONS: Final = 8
"""That a report may name."""
LOOK_EVERY: Final = 64
"""Batches of which one is looked at for SplitState.byte_inputs."""


class Flight(Struct, gc=False):
    """A batch on its way through a chain."""

    way: EntryWay
    requests: list[Admitted]
    own: list[RowEnds]
    """The ends that the rows of each request have found here."""
    rows: int
    size_bytes: int
    began: float
    left: float
    silent_at: float


class SplitEntry(EntryTask, kw_only=True):
    prober: Prober
    flight: int
    """Number of the last one. Each instance of the task begins elsewhere, because Scores for an earlier one may still come."""
    parts: NodeParts = field(default_factory=NodeParts)
    ways: Ways = field(default_factory=Ways)
    way: EntryWay | None = None
    """Of the batch that is being computed."""
    flights: dict[int, Flight] = field(default_factory=dict)
    stranded: dict[int, float] = field(default_factory=dict)
    """Version -> time since which it has no way."""
    probe_since: float | None = None
    """Time since which a measurement is due."""
    asked_at: float = -AGAIN_S
    byte_inputs: bool | None = None

    def step(self, event: Event, now: float) -> list[Command]:
        commands = super().step(event, now)
        if self.prober.gauges and (probes := self._probe(now)):
            commands += probes + (self._begin_batch(now, at_once=True) if self.queue.waiting and not self.batch else [])
        return commands

    def serving(self) -> ServingState:
        taken = tuple(way.chain.key for way in self.ways.best.values())
        draining = tuple({way.chain.key: None for way in self._ways_in_use() if way.chain.key not in taken})
        version = self.versions.answering or next(iter(self.parts.releases), 0)
        rows = {end: int(self.counters.get(name, 0)) for end, name in ROWS.items()}
        split = SplitState(
            self.parts.block_s(),
            self.prober.figures(),
            taken,
            draining,
            self.byte_inputs,
            sum(rows.values()),
            rows["exit"],
            self._trouble(version) or "",
        )
        loaded = {*self.versions.loaded, *(each.runner.version for each in self._open())}  # a rollout ends only after their requests
        return replace(super().serving(), loaded=tuple(sorted(loaded))[-MOST_VERSIONS:], loading=self.parts.loading, split=split)

    def _take(self, event: Event, now: float) -> list[Command]:
        match event:
            case Ran(("decode",)):
                return self._decoded(event.result, now)
            case Failed(("decode",), why):
                return self._decoded([InferRefusal("failed", why)] * len(self.batch), now)
            case Ran(("advance",)):
                return self._advanced(event.result[0], now)
            case Delivered(sender, Scores(number, ended)):
                return self._land(sender, number, ended, now)
            case Delivered(sender, Declined(number, why)):
                return self._declined(sender, number, printable(why, 200), now)
            case Delivered(sender, LinkPong() as pong):
                measured, changed = self.prober.take(sender, pong.number, now), self.ways.hear(sender, pong)
                return self._versions_changed(now) if measured or changed else []
            case Delivered(sender, InferRequest()) if sender in self.ways.live:  # a segment has no right to ask
                return []
            case Ran(("infer",)):
                return self._end_here(event.result, now)
            case Failed(("advance" | "infer",), why):
                return self._end_here([InferRefusal("failed", why)] * len(self.batch), now)
            case Ran() | Failed() if event.tag[0] == TAG:
                return self._versions_changed(now) if self.parts.end(event) else [*self.parts.begin(self.plan)]
            case Started(roster):
                self.ways.live = {peer.task for peer in roster if peer.slot < 0}
            case Joined(peer) | Left(peer):
                self.ways.live = self.ways.live | {peer.task} if isinstance(event, Joined) else self.ways.live - {peer.task}
                self.ways.said.pop(peer.task, None)
                self.asked_at = -AGAIN_S
                return self._versions_changed(now)
            case Woke():
                return [*super()._take(event, now), *self._look_after(now)]
        return super()._take(event, now)

    # -- batches and flights -----------------------------------------------------------------

    def _open(self) -> Iterator[Admitted]:
        yield from super()._open()
        yield from (each for flight in self.flights.values() for each in flight.requests if not each.refused)

    def _ways_in_use(self) -> list[EntryWay]:
        return [*(flight.way for flight in self.flights.values()), *(() if self.way is None else (self.way,))]

    def _first(self, now: float) -> int | None:
        held = self.probe_since is not None and now >= self.probe_since + QUIET_S
        full = held or len(self.flights) >= FLIGHTS or sum(flight.size_bytes for flight in self.flights.values()) >= self.plan.queue_bytes
        versions = {version for version, way in self.ways.best.items() if not (way.chain.hops and (full or self._gathers(way)))}
        return next((index for index, each in enumerate(self.queue.waiting) if each.runner.version in versions), None) if versions else None

    def _most_rows(self, first: int) -> int:
        return min(self.plan.max_batch, self.ways.best[self.queue.waiting[first].runner.version].most_rows)

    def _begin_batch(self, now: float, at_once: bool) -> list[Command]:
        """A batch that is refused at once is followed by the next."""
        commands, batches = [], -1
        if self.stranded:
            self._change_versions()
        while self.queue.waiting and not self.batch and self.batches != batches:
            batches = self.batches
            commands += super()._begin_batch(now, at_once)
        return commands

    def _change_versions(self) -> None:
        """Requests that name no version, and whose version has lost its chains, take the one that answers new requests."""
        if self.versions.answering not in self.ways.best:
            return
        _, runner = self.versions.loaded[self.versions.answering]
        for each in self.queue.waiting:
            if each.runner.version in self.stranded and not each.request.version and each.runner.signature == runner.signature:
                each.runner = runner

    def _gathers(self, way: EntryWay) -> bool:
        """Whether fewer rows wait than are on a near chain, and than fill a batch: there two large flights are faster than many small ones."""
        if not self.flights or not self.ways.is_near(way.chain):
            return False
        most, away = self.plan.max_batch, sum(flight.rows for flight in self.flights.values() if flight.way.chain == way.chain)
        return sum(each.rows for each in self.queue.waiting[:most]) < min(away, most)

    def _run(self, now: float) -> list[Command]:
        version, rows = self.batch[0].runner.version, sum(each.rows for each in self.batch)
        if self.batch[0].media:
            argument = self.parts.releases[version].export.signature, [each.request.inputs for each in self.batch]
            return [RunOn("decode", {}, ("decode",), {"flops": 0}, argument=argument)]
        way = self.ways.best[version]
        if rows > way.most_rows and rows > (way := self.ways.alone.get(version, way)).most_rows:
            why = f"the activations and outputs of {rows} rows have more than {MAX_TENSOR_BYTES >> 20} MB; send at most {way.most_rows}"
            return self._end_batch([InferRefusal("too_large", why)] * len(self.batch), now)
        self.way, self.session = way, way.session
        self.prober.uses += len(self.batch)
        look, timing = int(self.batches % LOOK_EVERY == 1), self.parts.time_again(self.plan, self.prober.every_s, now)
        if not (look or way.chain.hops or self.parts.releases[version].exits):  # alone it costs no more than an entry without a cut
            return [self._infer(), *timing]
        inputs = [PackedRows(each.rows, "plain", each.request.inputs[0].data) for each in self.batch]
        numbers: OpNumbers = {
            "flops": max(1.0, way.flops) * rows,
            "batch": self.batches,
            "activations": cut_name(self.plan.activations),
            "look": look,
        }
        return [RunOn("advance", {"session": way.session}, ("advance",), numbers, argument=[inputs]), *timing]

    def _decoded(self, results: list[InferTensors | InferRefusal], now: float) -> list[Command]:
        """Requests with images go back to their places in the queue with pixels, since their chain may have changed meanwhile."""
        commands, batch, self.batch = [], self.batch, []
        for each, result in zip(batch, results, strict=True):
            if not isinstance(result, InferRefusal):
                each.request, each.media = replace(each.request, inputs=result), False
            elif not each.refused:
                commands.append(self._give_up(each, result.reason, result.why))
        self.queue.put_back([each for each in batch if not each.refused])
        return commands + self._expire_if_due(now)

    def _end_here(self, results: list[InferTensors | InferRefusal], now: float) -> list[Command]:
        assert self.way is not None
        way, self.way = self.way, None
        return self._end_batch(results, now, self._end_of(way)) + self._drained(way, now)

    def _end_of(self, way: EntryWay) -> str:
        """As which the rows count that pass the last block on this way."""
        split = release.split if (release := self.parts.releases.get(way.chain.version)) is not None else None
        return "fallback" if not way.chain.hops and split is not None and (split.why or way.chain not in split.chains[:1]) else "last"

    def _advanced(self, advance: Advance, now: float) -> list[Command]:
        """The batch has passed this node's blocks."""
        assert self.way is not None
        commands = self._expire_if_due(now)
        way, batch, self.way, self.session, self.batch = self.way, self.batch, None, None, []
        if advance.byte_inputs is not None:
            self.byte_inputs = advance.byte_inputs
        pairs = list(zip(batch, advance.ended.divided((each.rows for each in batch), way.score_bytes), strict=True))
        commands += self._conclude([pair for pair in pairs if not pair[1].open], way, self.began, now)
        pairs = [pair for pair in pairs if pair[1].open]
        if not self.ways.is_ready(way.chain):
            self.queue.put_back([each for each, _ in pairs if not each.refused])
        elif not all(each.refused for each, _ in pairs):
            self.flight += 1
            requests, own = [each for each, _ in pairs], [ends for _, ends in pairs]
            left_s = min(each.due for each in requests if not each.refused) - now
            silent_at = now + self.ways.patience_s(way.chain, left_s, advance.open.count, self.parts)
            self.flights[self.flight] = Flight(way, requests, own, advance.open.count, len(advance.open.data), self.began, now, silent_at)
            commands.append(Send(way.chain.hops[0].task, Onward(way.chain.key, self.flight, advance.open), newest=2 * FLIGHTS))
            commands += self._wake(silent_at)
        return commands + self._drained(way, now)

    def _land(self, sender: str, number: int, ended: RowEnds, now: float) -> list[Command]:
        if (flight := self.flights.get(number)) is None or sender not in flight.way.chain.tasks:
            return []
        way, counts = flight.way, [own.open for own in flight.own]
        if ended.open or len(ended.ends) != sum(counts) or not ended.fits(way.score_bytes):
            return self._declined(sender, number, "has sent scores that do not fit", now)
        commands = self._expire_if_due(now)
        del self.flights[number]
        self.ways.landed(way.chain, now - flight.left)
        ends = [own.then(later, way.score_bytes) for own, later in zip(flight.own, ended.divided(counts, way.score_bytes), strict=True)]
        return commands + self._conclude(zip(flight.requests, ends, strict=True), way, flight.began, now) + self._drained(way, now)

    def _conclude(self, pairs: Iterable[tuple[Admitted, RowEnds]], way: EntryWay, began: float, now: float) -> list[Command]:
        """Reply to requests whose rows have all ended."""
        results = [(each, self._result(each, ended, way)) for each, ended in pairs if not each.refused]
        return self._finish(results, began, now)

    def _result(self, admitted: Admitted, ended: RowEnds, way: EntryWay) -> InferTensors | InferRefusal:
        if NOT_FINITE in ended.ends:
            return InferRefusal("bad_input", f"input {admitted.request.inputs[0].name!r} holds NaN or infinity, the model takes finite values only")
        if FAILED in ended.ends:
            return InferRefusal("failed", "the model failed on this request: a block cannot take its values, or its outputs hold NaN")
        release, early = self.parts.releases[admitted.runner.version], ended.ends.count(EARLY)
        self._count_rows("exit", early)
        self._count_rows(self._end_of(way), admitted.rows - early)
        spec = release.export.signature.outputs[0]
        return (InferTensor(spec.name, spec.datatype, (admitted.rows, *spec.shape[1:]), ended.scores),)

    def _drained(self, way: EntryWay, now: float) -> list[Command]:
        """The coordinator hears at once when a chain that has been replaced is empty."""
        best = self.ways.best.get(way.chain.version)
        if (best is not None and best.chain == way.chain) or any(other.chain == way.chain for other in self._ways_in_use()):
            return []
        return self._versions_changed(now)

    def _declined(self, sender: str, number: int, why: str, now: float) -> list[Command]:
        if (flight := self.flights.get(number)) is None or sender not in flight.way.chain.tasks:
            return []
        self.ways.rest(flight.way.chain, f"{sender} {why}", now)
        self._recall([number])
        return self._versions_changed(now)

    def _recall(self, numbers: list[int]) -> None:
        self.queue.put_back([each for number in numbers for each in self.flights.pop(number).requests if not each.refused])

    def _give_up(self, admitted: Admitted, reason: RefusalReason, why: str) -> Command:
        trouble = self._trouble(admitted.runner.version) if reason == "deadline" else None
        return super()._give_up(admitted, reason, f"{why}: {trouble}" if trouble else why)

    def _absent(self, version: int) -> tuple[RefusalReason, str]:
        reason, why = super()._absent(version)
        version = version or next(iter(self.parts.releases), 0)
        if reason == "not_ready" and version not in self.versions.failed and (trouble := self._trouble(version)):
            why = f"version {version} is not ready: {trouble}; try again later"
        return reason, why

    def _trouble(self, version: int) -> str | None:
        return self.ways.troubles.get(version)

    # -- time --------------------------------------------------------------------------------

    def _look_after(self, now: float) -> list[Command]:
        """Give up silent flights, if their requests have another way or none waits any more. Then set all alarms anew."""
        silent = False
        for flight in [flight for flight in self.flights.values() if now >= flight.silent_at]:
            chain, flight.silent_at = flight.way.chain, now + AGAIN_S
            if chain.version in self.ways.alone or all(each.refused for each in flight.requests):
                self.ways.rest(chain, f"{' or '.join(chain.tasks[1:])} has not answered for {now - flight.left:.1f} s", now, now - flight.left)
                self.ways.doubt(chain)
                silent = True
        commands = self._arrange(now, urgent=silent)
        for at in (min((flight.silent_at for flight in self.flights.values()), default=None), self.prober.overdue_at):
            commands += self._wake(at) if at is not None and at > now else []
        return commands

    def _probe(self, now: float) -> list[Command]:
        """Measure a way while no flight is on it: behind one, a LinkPing would measure the queue."""
        if not (self.parts.calm and (task := self.prober.due(now))):
            held, self.probe_since = self.probe_since is not None, None
            return self._wake(now) if held else []
        if self.flights:
            self.probe_since = now if self.probe_since is None else self.probe_since
            return []
        self.probe_since = None
        return [*self.prober.begin(task, now), *self._wake(self.prober.overdue_at or now)]

    # -- versions and chains -----------------------------------------------------------------

    def _versions_changed(self, now: float) -> list[Command]:
        return self._arrange(now, urgent=True)

    def _arrange(self, now: float, urgent: bool) -> list[Command]:
        """Bring blocks, ways and versions in line with the deployment and with the segments. urgent: report even if no way changes."""
        versions, parts, ways = self.versions, self.parts, self.ways
        if versions.deployment is None:
            return []
        before = ways.best, ways.troubles, versions.answering
        self._want()
        ways.choose(parts, now)
        self.stranded = {version: self.stranded.get(version, now) for version in parts.releases if version not in ways.best}
        patient = {version for version, since in self.stranded.items() if version in versions.loaded and now < since + self.plan.deadline_s}
        sessions = {version: ways.alone[version].session if version in ways.alone else None for version in (*ways.best, *patient)}
        versions.take_blocks(parts.releases, sessions, parts.failures())
        self._recall([number for number, flight in self.flights.items() if not ways.is_ready(flight.way.chain)])
        if self._want():
            ways.choose(parts, now)
        self.prober.watch(task for task in versions.deployment.links if task in ways.live)
        commands: list[Command] = [*parts.begin(self.plan), *self._ask(now)]
        if urgent or before != (ways.best, ways.troubles, versions.answering):
            commands += super()._versions_changed(now)
        return commands

    def _want(self) -> bool:
        """Name the versions that are told, and those that still answer or have requests; returns whether they have changed."""
        versions, parts = self.versions, self.parts
        needed = {versions.answering, *(each.runner.version for each in self._open())}
        releases = {release.version: release for release in versions.wanted}
        releases |= {version: release for version, release in parts.releases.items() if version in needed and version not in releases}
        changed = releases.keys() != parts.releases.keys()
        wanted = [BlockSpan.of(chain, chain.entry, each) for each in releases.values() if each.split is not None for chain in each.split.chains]
        parts.want(releases, wanted, versions.attempt)
        return changed

    def _ask(self, now: float) -> list[Command]:
        """Ask segments that are not ready, and wake when a chain or a version may change by time alone."""
        commands: list[Command] = []
        if self.ways.awaited and now >= self.asked_at + AGAIN_S:
            self.asked_at = now
            commands += [Send(task, LinkPing(), newest=PINGS) for task in dict.fromkeys(self.ways.awaited)]
        times = [since + self.plan.deadline_s for version, since in self.stranded.items() if version in self.versions.loaded]
        times += [self.asked_at + AGAIN_S] if self.ways.awaited else []
        if (at := min((each for each in (*times, self.ways.rested_at(now)) if each is not None and each > now), default=None)) is not None:
            commands += self._wake(at)
        return commands
