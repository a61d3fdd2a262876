"""The root's state of `compression.up: auto`: what it has measured, the rung of each slot, and when that changes. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from statistics import median
from typing import Final

from msgspec import Struct, field

from fog_common.energy.hardware import board_of
from fog_common.runtime.machine import Measure, Peer
from fog_common.telemetry.metrics import CodecReason, codec_gauge
from fog_learning.compression.auto.ladder import ROUNDS, NodeCosts, Pricing, Rung
from fog_learning.compression.auto.link_estimate import LinkGauge
from fog_learning.compression.auto.trend import LossTrend
from fog_learning.core.costs.codec_sizes import payload_bytes
from fog_learning.core.costs.demands import value_bytes
from fog_learning.job.objectives import OBJECTIVES, Cost, Prices
from fog_learning.job.participation import Participation
from fog_learning.job.place import USUAL_BYTE_J
from fog_learning.job.scheme import Scheme
from fog_learning.job.sections import JobFile, Placing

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
            names = ", ".join(each.node for each in group[:NAMED]) + (f" and {len(group) - NAMED} more" if len(group) > NAMED else "")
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
