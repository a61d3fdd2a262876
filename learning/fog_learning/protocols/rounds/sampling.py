"""The slots that take part in the open round of a job with `participation`. A plain value that a root holds.

A round chooses among the tasks that are live at its opening. If none of the chosen can give an update, it doubles their number with the next in
rank, and at last takes all, including those that join later. So sampling never stalls or fails a round that would close without it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from statistics import median
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import Numbers, Peer
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MANY, Amount, SlotNumber
from fog_learning.core.evaluation_sums import credible
from fog_learning.core.round_settings import START_LOSS
from fog_learning.job.participation import Participation, SlotStanding, lot
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.local_steps import TRAINING_S
from fog_learning.protocols.rounds.train_metrics import train_metrics

EVEN: Final = 0.5
"""Part of each chance that is the same for all slots."""
SPAN: Final = 4.0
"""A claimed length counts as at most so many times the median, and at least as that part of it."""


def chances(rows: Mapping[int, int], norms: Mapping[int, float], count: int) -> dict[int, float]:
    """Importance sampling of a fixed number of slots, with gains that keep the round's mean unbiased.

    Chances grow with rows x length of the last update (Chen, Horváth and Richtárik 2022, "Optimal client sampling for federated learning"). The
    draw is systematic (Madow 1949), so each slot has exactly its chance. The estimator is that of Horvitz and Thompson 1952.

    Slot -> its probability to be among `count` of the n slots of `rows`: at least count / 2 n, at most half way from count / n to 1.

    norms: lengths of the last updates; a slot without one has the median.
    """
    middle = median(list(norms.values())) if norms else 0.0
    worth = {slot: n * (min(max(norms.get(slot, middle) / middle, 1 / SPAN), SPAN) if middle else 1.0) for slot, n in rows.items()}
    order, places, shares = sorted(worth, key=lambda slot: (worth[slot], slot)), float(count), {}
    for slot, rest in reversed(list(zip(order, accumulate(worth[slot] for slot in order), strict=True))):
        shares[slot] = min(1.0, places * worth[slot] / rest)  # the excess over 1 goes to the smaller ones
        places = max(0.0, places - shares[slot])
    return {slot: EVEN * count / len(rows) + (1 - EVEN) * share for slot, share in shares.items()}


def draw(order: Sequence[int], chance: Mapping[int, float], offset: float) -> list[int]:
    """The slots at offset, offset + 1 … if their chances are laid end to end in this order. offset: uniform from 0 to 1."""
    drawn: list[int] = []
    for slot, end in zip(order, accumulate(chance[slot] for slot in order), strict=True):
        if end > offset + len(drawn):
            drawn.append(slot)
    return drawn


def gains(drawn: Sequence[int], rows: Mapping[int, int], chance: Mapping[int, float]) -> dict[int, float]:
    """Slot -> the factor of its update, with which the mean by rows over `drawn` is Σ rows x update / chance over all rows."""
    part = sum(rows[slot] for slot in drawn) / sum(rows.values())
    return {slot: part / chance[slot] for slot in drawn}


Gain = Annotated[float, Meta(gt=0, le=MANY)]
"""Factor by which a trainer multiplies its way from the round's weights."""
Gains = Annotated[dict[SlotNumber, Gain], Meta(max_length=MANY)]


class Showing(Struct, frozen=True, array_like=True):
    """A slot's answer in a round that counted it; the fields are those of SlotStanding."""

    seconds: Amount
    norm: Amount | None = None

    @classmethod
    def of(cls, seconds: float, numbers: Numbers) -> Showing:
        """numbers: of the slot's update."""
        return cls(max(0.0, seconds), numbers["norm"] if credible(numbers.get("norm"), 0.0) else None)


Showings = Annotated[dict[SlotNumber, Showing], Meta(max_length=MANY)]


def gained(gain: float | UnsetType) -> dict[str, float]:
    """Further numbers of the op `train`, for a call with this gain or without one."""
    return {} if gain is UNSET else {"gain": gain}


def reported(numbers: Numbers) -> Numbers:
    """Those numbers of a training op that go with its update."""
    return {name: numbers[name] for name in ("loss", "norm", "gap", TRAINING_S, START_LOSS) if name in numbers} | train_metrics(numbers)


class ClientSampler(Struct, omit_defaults=True):
    rules: Participation
    seed: int
    live: dict[int, Peer] = field(default_factory=dict)
    """Slot -> its task, for all that may be chosen."""
    round: int = 0
    chosen: Slots | None = Slots()
    """None: all."""
    standings: dict[int, SlotStanding] = field(default_factory=dict)
    """Of all slots so far, so that a node gains nothing by leaving and joining."""
    gains: dict[int, float] = field(default_factory=dict)
    """Of the open round's first choice, if the rule weighs."""

    @classmethod
    def of(cls, job: JobFile) -> ClientSampler | None:
        """None for a job in which all nodes train in every round."""
        return None if job.participation is None else cls(job.participation, job.seed)

    def meet(self, peers: Iterable[Peer]) -> None:
        """Note live tasks; those without data are ignored."""
        for peer in peers:
            if peer.slot >= 0:
                self.live[peer.slot] = peer
                if self.rules.rule.remembers:
                    self.standings.setdefault(peer.slot, SlotStanding(self.round))

    def lose(self, slot: int) -> None:
        self.live.pop(slot, None)

    def open(self, number: int) -> None:
        """Choose the slots of a round."""
        self.round, self.chosen = number, Slots()
        if self.rules.rule.weighs and self.live:
            self._draw()
        else:
            self.widen()

    def note(self, showings: Mapping[int, Showing] | UnsetType) -> None:
        """The open round closes with the updates of these slots. A chosen slot without one counts as twice as slow as the slowest."""
        if not self.rules.rule.remembers:
            return
        showings = {} if showings is UNSET else showings
        slowest = max((showing.seconds for showing in showings.values()), default=0.0)
        for slot in self.live if self.chosen is None else self.chosen:
            standing, showing = self.standings[slot], showings.get(slot)
            standing.called = self.round
            if self.rules.rule.listens:
                standing.seconds = max(standing.seconds, 2 * slowest) if showing is None else showing.seconds
                standing.norm = None if showing is None else showing.norm

    def widen(self) -> bool:
        """Choose more slots for the open round; returns whether the choice has changed."""
        if self.chosen is None or not self.live:
            return False
        others, more = self._ranked(), max(len(self.chosen), self.rules.among(len(self.live)))
        self.gains = {}
        self.chosen = Slots.of(*self.chosen, *others[:more]) if others else None
        return True

    def unchosen(self) -> Slots:
        """Live slots that take no part in the open round."""
        return Slots() if self.chosen is None else Slots.of(*self.live.keys() - set(self.chosen))

    def _ranked(self) -> list[int]:
        rank, unknown = self.rules.rule.rank, SlotStanding()
        return sorted(self.unchosen(), key=lambda slot: (rank(self.standings.get(slot, unknown), self.round), lot(self.seed, self.round, slot)))

    def _draw(self) -> None:
        """A slot whose node told no number of rows counts as the largest."""
        largest = max(1, *(peer.examples for peer in self.live.values()))
        rows = {slot: peer.examples or largest for slot, peer in self.live.items()}
        norms = {slot: norm for slot in rows if (norm := self.standings[slot].norm) is not None}
        chance = chances(rows, norms, self.rules.among(len(rows)))
        order = self._ranked()
        drawn = draw(order, chance, lot(self.seed, self.round, -1)) or order[-1:]  # rounding may leave the sum below the offset
        self.chosen, self.gains = Slots.of(*drawn), gains(drawn, rows, chance)
