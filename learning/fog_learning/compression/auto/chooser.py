"""The root's state of `compression.up: auto`: what it has measured, the rung of each slot, and when that changes. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import isfinite, log
from statistics import fmean, median, median_low
from typing import Final

from msgspec import Struct, field

from fog_common.energy.hardware import board_of
from fog_common.runtime.machine import Measure, Peer
from fog_common.telemetry.metrics import CodecReason, codec_gauge
from fog_common.wire.facts import NodeLink
from fog_common.wire.text import listed
from fog_learning.compression.auto.ladder import ROUNDS, NodeCosts, Pricing, Rung
from fog_learning.core.costs.codec_sizes import payload_bytes
from fog_learning.core.costs.demands import value_bytes
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.node_profile import USUAL_BYTE_J
from fog_learning.job.objectives import OBJECTIVES, Cost, Prices
from fog_learning.job.participation import Participation
from fog_learning.job.sections import JobFile, Placing

UNKNOWN_BYTES_S: Final = 125_000.0
"""Of a link that announces no rate. A low guess costs a part of one round's progress, a high one may cost minutes."""
HANDLING_S: Final = 0.02
"""The first guess of the base, beside the round trip."""
MOST_HANDLING_S: Final = 0.15
"""The largest such part, as long as the base is not measured."""
FASTEST_BYTE_S: Final = 1e-10
NOISE: Final = 0.1
"""Of an answer's whole time, but at least NOISE_S."""
NOISE_S: Final = 0.02
BOLDNESS: Final = 8.0
"""A link whose bytes take no measurable time counts as so many times faster than can be told from the noise, or as announced."""
HOPE: Final = 1.5
"""Such a rate grows by this factor with each answer, until a richer scheme measures it."""
UNLIKE: Final = 1.5
"""Sizes that differ by this factor count as two."""
RECENT: Final = 3
"""Answers whose median counts, so that a single delay changes nothing."""


class LinkGauge(Struct, array_like=True):
    """A node's time from call to answer as a function of the round's bytes, learned from its answers.

    The time is computing + a base (round trip, checkpoints, handling) + bytes x seconds a byte. Answers of one size cannot tell the base from the
    rate, so the base explains as much as it may, and the rate changes only if it must. Answers of two sizes measure both.
    """

    byte_s: float
    base_s: float
    most_base_s: float
    announced_s: float
    """The first `byte_s`."""
    guessed: bool
    """The rate is neither announced nor measured."""
    busy: list[float] = field(default_factory=list)
    """Seconds of the last computations."""
    size_bytes: float = 0.0
    """Up and down, of the last answer."""
    trips: list[float] = field(default_factory=list)
    """Seconds beside the computation, of the last answers of about that size."""

    @classmethod
    def of(cls, link: NodeLink) -> LinkGauge:
        """From the figures that a node announces."""
        byte_s, rtt_s = 1 / max(1.0, link.bandwidth_bytes_s or UNKNOWN_BYTES_S), link.rtt_s or 0.0
        return cls(byte_s, rtt_s + HANDLING_S, rtt_s + MOST_HANDLING_S, byte_s, not link.bandwidth_bytes_s)

    def fixed_s(self, busy_s: float) -> float:
        """Seconds of an answer without bytes. busy_s: of the computation, as long as none is measured."""
        return self.base_s + (median_low(self.busy) if self.busy else busy_s)

    def hear(self, seconds: float, busy_s: float, size_bytes: int) -> None:
        """An answer came so long after its call. busy_s: the part of it on the node, from 0 to `seconds`."""
        trip, size, noise = seconds - busy_s, float(max(1, size_bytes)), max(NOISE_S, NOISE * seconds)
        self.busy = [*self.busy, busy_s][-RECENT:]
        if self.trips and not 1 / UNLIKE < size / self.size_bytes < UNLIKE:
            more = size - self.size_bytes
            self._explain((trip - median_low(self.trips)) / more, noise / abs(more))
            base_s, sure = max(0.0, trip - size * self.byte_s), abs(more) * self.byte_s > noise
            self.most_base_s, self.trips = base_s if sure else max(base_s, self.most_base_s), []
        self.size_bytes, self.trips = size, [*self.trips, trip][-RECENT:]
        trip = median_low(self.trips)
        if self.guessed or trip - size * self.byte_s > self.most_base_s:
            self._explain((trip - self.most_base_s) / size, noise / size)
        elif trip - size * self.byte_s < self.base_s - noise:
            self._explain((trip - min(self.base_s, trip)) / size, noise / size)
        self.base_s = max(0.0, trip - size * self.byte_s)

    def _explain(self, byte_s: float, error: float) -> None:
        """Take a measured figure, unless the present one is not a guess and lies within its error."""
        if self.guessed or abs(self.byte_s - byte_s) > error:
            unmeasurable = min(error / BOLDNESS, self.announced_s, self.byte_s / HOPE)
            self.byte_s, self.guessed = max(FASTEST_BYTE_S, byte_s, unmeasurable), byte_s < error


WINDOW: Final = 6
"""Rounds with one choice over which a fall is measured."""
MILDEST: Final = 0.5
HARSHEST: Final = 2.0
PULL: Final = 0.25
"""Weight of a new piece of evidence."""
CONTRAST: Final = 1.25
"""Two choices are compared if the table's rounds differ by this factor; a rise of the loss is blamed on a choice that costs as many."""
FLAT: Final = 0.05
"""A smaller change of the loss's logarithm within a window is noise."""


class LossTrend(Struct, omit_defaults=True):
    """The job's own evidence on how many rounds compression costs: the fall of its training loss."""

    harshness: float = 1.0
    """The power to which the table's multiples of rounds are raised."""
    rounds: float = 1.0
    """The table's multiple for the choice of the open window."""
    losses: list[float] = field(default_factory=list)
    """Logarithms, of that window."""
    before: tuple[float, float] | None = None
    """(multiple, fall x round) of the last window, if the loss fell. The factor takes out the slowing of a loss that follows a power law."""

    def hear(self, number: int, loss: float, rounds: float) -> None:
        """Round `number` had this loss, under a choice with this multiple."""
        if max(rounds / self.rounds, self.rounds / rounds) >= CONTRAST:
            self.rounds, self.losses = rounds, []
        elif isfinite(loss) and loss > 0:  # the round of a change also carries the old residuals
            self.losses.append(log(loss))
        if len(self.losses) < WINDOW:
            return
        fall = fmean(self.losses[: WINDOW // 2]) - fmean(self.losses[WINDOW // 2 :])
        pace = fall * (number - WINDOW / 2)
        if fall < -FLAT and self.rounds >= CONTRAST:
            self._learn(HARSHEST)
        elif fall > FLAT and self.before is not None and self.before[0] != self.rounds:
            self._learn(log(pace / self.before[1]) / log(self.before[0] / self.rounds))
        self.losses, self.before = [], (self.rounds, pace) if fall > FLAT else None

    def _learn(self, harshness: float) -> None:
        self.harshness += PULL * (min(max(harshness, MILDEST), HARSHEST) - self.harshness)


UNITS: Final = (Cost(1.0, 0.0, 0.0), Cost(0.0, 1.0, 0.0), Cost(0.0, 0.0, 1e6))
"""An objective is linear, so that its prices of these are those of Prices."""
STEP_S: Final = 0.01
"""The guess of a local step until a node has answered."""
HEADER_BYTES: Final = 700
"""Of a call, its update and their acknowledgements, beside the tensors."""
MARGIN: Final = 0.05
"""Part of the cost that a change must save."""
HOLD: Final = 4
"""Rounds between two changes, unless the second one halves the cost."""
HORIZON: Final = 20
"""Rounds within which a change must pay for the whole models that it takes."""
MISSES: Final = 2
"""A node that misses so many rounds in a row gets the last rung, and rounds are planned without it until it answers."""
NAMED: Final = 4
"""Nodes that a note names for each scheme."""
WHY: Final[dict[CodecReason, str]] = {
    "free": "costs no time",
    "time": "sending more would lengthen the round",
    "price": "sending more would cost more than the rounds that it saves",
    "steady": "a change would gain too little",
    "late": "misses rounds",
}


class Chosen(Struct, array_like=True):
    """A slot as the chooser knows it."""

    node: str
    gauge: LinkGauge
    rows: int
    watts: tuple[float, float]
    """At rest, and of a busy core."""
    byte_j: float
    rung: int = -1
    """-1: none yet."""
    reason: CodecReason = "free"
    down_bytes: int | None = None
    """Of its call in the open round; None: the time of its answer says nothing of its link."""
    misses: int = 0
    """Rounds in a row that have closed without its answer."""


class SchemeChooser(Struct, omit_defaults=True):
    ladder: list[Scheme]
    prices: Prices
    rounds: int
    """Of the job."""
    busy_s: float
    """Seconds of a round's computation on a node that has not answered yet."""
    down: Scheme | None = None
    """None: as up."""
    value_bytes: int = 4
    participation: Participation | None = None
    values: int = 0
    """Of the model."""
    slots: dict[int, Chosen] = field(default_factory=dict)
    waiting: list[int] = field(default_factory=list)
    """Slots that need a rung."""
    trend: LossTrend = field(default_factory=LossTrend)
    changed: int = 0
    """The round after which the choice last changed."""
    round_s: float = 0.0
    multiple: float = 1.0
    """These two as modelled for the present choice."""
    shown: list[str] = field(default_factory=list)
    """The gauges of `measures` so far."""

    @classmethod
    def of(cls, job: JobFile, local_steps: int = 1) -> SchemeChooser | None:
        """None unless the job says `up: auto`."""
        if job.compression is None or job.compression.up != "auto":
            return None
        placing = job.placement or Placing()
        prices = Prices(*(OBJECTIVES[placing.objective].price(unit, placing.weights) for unit in UNITS))
        ladder = [scheme for scheme in ROUNDS if scheme.dense or job.averaging.rule in ("mean", "each", "clipped")]
        return cls(ladder, prices, job.train.rounds, STEP_S * local_steps, job.compression.down_scheme, value_bytes(job), job.participation)

    def meet(self, peer: Peer) -> None:
        """Note a live task with data. A slot keeps its measurements while it stays on its node."""
        known = self.slots.get(peer.slot)
        if known is None or known.node != peer.node:
            board, link = board_of(None, peer.tier, core_w=peer.link.core_w), peer.link
            byte_j = USUAL_BYTE_J if link.byte_j is None else link.byte_j
            self.slots[peer.slot] = Chosen(peer.node, LinkGauge.of(link), peer.examples or 1, (board.idle_w, board.core_w), byte_j)
            self.waiting += [peer.slot] if known is None or known.rung >= 0 else []

    def schemes(self, slot: int) -> tuple[Scheme, Scheme]:
        """(up, down) of a slot that has a rung."""
        up = self.ladder[self.slots[slot].rung]
        return up, self.down or up

    def place(self) -> list[int]:
        """Give a rung to the slots that wait for one, and leave the others as they are; returns those slots, the slowest first."""
        slots, self.waiting = self.by_slowness(self.waiting), []
        pricing = self._pricing(slots)
        choice = pricing.best()
        if not self.round_s:
            self.multiple = pricing.rounds(choice)
        elif pricing.seconds(choice) < self.round_s:
            choice = pricing.within(self.round_s)
        self._take(slots, pricing, choice)
        self.round_s = max(self.round_s, pricing.seconds(choice))
        return slots

    def hear(self, slot: int, seconds: float, busy_s: float | None, up_bytes: int) -> None:
        """An update came so long after the opening of its round. busy_s: as the node claims."""
        chosen = self.slots[slot]
        chosen.misses = 0
        if chosen.down_bytes is not None:
            chosen.gauge.hear(
                seconds, min(busy_s, seconds) if busy_s is not None and busy_s >= 0 else 0.0, HEADER_BYTES + up_bytes + chosen.down_bytes
            )

    def close(self, number: int, loss: float, live: Collection[int], missed: Collection[int]) -> None:
        """Choose for the next round. missed: live slots that were called and did not answer in time."""
        for chosen in map(self.slots.__getitem__, missed):
            chosen.misses += 1
            if chosen.misses >= MISSES:
                chosen.rung, chosen.reason = len(self.ladder) - 1, "late"
        if not (slots := sorted(slot for slot in live if self.slots[slot].misses < MISSES)):
            return
        self.busy_s = median([busy[-1] for slot in slots if (busy := self.slots[slot].gauge.busy)] or [self.busy_s])
        present = [self.slots[slot].rung for slot in slots]
        self.trend.hear(number, loss, self._pricing(slots, 1.0).rounds(present))
        pricing = self._pricing(slots)
        if (best := pricing.best()) != present and self._pays(number, slots, pricing, present, best):
            present, self.changed = best, number
        self._take(slots, pricing, present)
        self.round_s, self.multiple = pricing.seconds(present), pricing.rounds(present)

    def by_slowness(self, slots: Iterable[int]) -> list[int]:
        """The slowest link first. Of the slots with one down scheme, the first keeps its reference."""
        return sorted(slots, key=lambda slot: (-self.slots[slot].gauge.byte_s, slot))

    def _pays(self, number: int, slots: Sequence[int], pricing: Pricing, present: list[int], best: list[int]) -> bool:
        """After the first round all hold the same model, and the choice so far was a guess."""
        now, then = pricing.cost(present), pricing.cost(best)
        if number == 1:
            return True
        if then > (1 - MARGIN) * now or (number - self.changed < HOLD and then > now / 2):
            return False
        rungs, sources, size = dict(zip(slots, best, strict=True)), dict[int, int](), self.values * self.value_bytes
        needy = [slot for slot in self.by_slowness(slots) if sources.setdefault(rungs[slot], self.slots[slot].rung) != self.slots[slot].rung]
        whole = [] if self.down else self._costs(needy)
        waited = pricing.second_price * size * max((node.byte_s for node in whole), default=0.0)
        saved = min(HORIZON, self.rounds - number) * (now - then) / pricing.rounds(best)
        return saved > waited + size * sum(map(pricing.byte_price, whole))

    def _take(self, slots: Sequence[int], pricing: Pricing, choice: Sequence[int]) -> None:
        for slot, at, reason in zip(slots, choice, pricing.reasons(choice), strict=True):
            self.slots[slot].rung, self.slots[slot].reason = at, reason

    def _pricing(self, slots: Sequence[int], harshness: float | None = None) -> Pricing:
        """With `participation` a node gets the changes of the rounds that it was left out of, too."""

        def size(scheme: Scheme) -> int:
            return payload_bytes(scheme, [(self.values,)], self.value_bytes)

        stride = 1.0 if self.participation is None else len(self.slots) / self.participation.among(len(self.slots))
        power = self.trend.harshness if harshness is None else harshness
        rungs = [
            Rung(up, HEADER_BYTES + size(up) + min(size(Scheme()), stride * size(self.down or up)), (ROUNDS[up] / ROUNDS[Scheme()]) ** power)
            for up in self.ladder
        ]
        return Pricing(rungs, self._costs(slots), self.prices)

    def _costs(self, slots: Sequence[int]) -> list[NodeCosts]:
        return [
            NodeCosts(each.gauge.fixed_s(self.busy_s), each.gauge.byte_s, each.rows, each.watts[0], each.watts[1] * self.busy_s, each.byte_j)
            for each in map(self.slots.__getitem__, slots)
        ]

    # -- for people ------------------------------------------------------------------------

    def measures(self, live: Iterable[int]) -> list[Measure]:
        """Nodes by scheme and reason; 0 for a pair that has none any more."""
        counts = Counter(codec_gauge(str(self.ladder[at]), reason) for (at, reason), group in self._groups(live).items() for _ in group)
        self.shown = sorted({*self.shown, *counts})
        return [Measure(name, float(counts[name])) for name in self.shown]

    def lines(self, live: Iterable[int]) -> list[str]:
        """'ternary 0.01 for pi-3 (100 kB/s): more would lengthen the round' for each scheme and reason, then the modelled round."""
        lines = []
        for (at, reason), group in sorted(self._groups(live).items()):
            names = listed([each.node for each in group], NAMED)
            rate = f" ({'from ' * (len(group) > 1)}{1e-3 / max(each.gauge.byte_s for each in group):,.0f} kB/s)" if reason == "time" else ""
            lines.append(f"{self.ladder[at]} for {names}{rate}: {WHY[reason]}")
        harshness = self.trend.harshness
        evidence = "" if harshness == 1.0 else f", and the job's loss suggests {'more' if harshness > 1 else 'fewer'} than usual"
        return (
            [*lines, f"modelled: {self.round_s:.2g} s a round, {self.multiple:.2f} times the rounds without compression{evidence}"] if lines else []
        )

    def _groups(self, live: Iterable[int]) -> Mapping[tuple[int, CodecReason], list[Chosen]]:
        groups: dict[tuple[int, CodecReason], list[Chosen]] = {}
        for each in map(self.slots.__getitem__, sorted(live)):
            if each.rung >= 0:
                groups.setdefault((each.rung, each.reason), []).append(each)
        return groups
