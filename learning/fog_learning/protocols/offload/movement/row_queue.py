"""The rows that a trainer processes: its own as they arrive, and those that others send. A part of the trainer's state.

A round has `intervals` intervals. At its beginning the rows that arrive in it are shared out by the newest plan (op `receive_rows`); what leaves is on
disk before it is sent. Then each interval is an op `train_interval`, and the last of them ends the training.
A trainer that was away or not chosen finds the rows of the rounds between, its own and those sent to it, and takes them in its first interval.

Each row is processed once, or discarded once, in the history that counts:

- A parcel is named by its owner and round, and taken once. A repeated round begins with the rows with which it began the first time.
- All rows of a portion of a parcel are processed in one round, so that one update has them.
- The owner keeps a parcel until the receiver has used it, and some rounds longer.
- A trainer that the server gave up begins a new era, which the next call names (`Lost`). Its neighbours then take back what it has not used in an
  update that counted, and process it themselves; the trainer drops these parcels, and the server its older updates.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    WHOLE,
    Command,
    Delivered,
    Event,
    Failed,
    Joined,
    Left,
    Measure,
    Nearby,
    Numbers,
    Peer,
    Ran,
    Ref,
    Rewound,
    Run,
    Save,
    Send,
    Started,
    Tag,
)
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink
from fog_learning.job.objectives import Prices
from fog_learning.protocols.offload.movement.costs import FLOW, PARTS, PLANNED, SPENT, processing_price, sending_price
from fog_learning.protocols.offload.movement.messages import Flows, Lost, Portion, Portions, RowParcel, RowReport, Used

IDLE: Final = 3
"""Rounds without rows after which a node keeps those of one interval, by which its speed is measured again."""

PortionKey = tuple[Portion, int]
"""Of rows that are processed here; and the receiver from which they came back, otherwise this trainer."""


class HeldRows(Struct, frozen=True):
    """Rows of a parcel that arrived at their owner in the intervals first … last."""

    rows: Ref
    first: int
    last: int
    rate: float
    """Rows in an interval, on average."""
    era: int = 0
    """That of this trainer when it got them."""


class SentParcel(Struct, frozen=True):
    """A parcel of this trainer that may have to come back."""

    to: int
    parcel: RowParcel
    used: dict[Portion, int] = {}
    """Portion -> round of the receiver's update that has it."""


class RoundRows(Struct, frozen=True):
    """The rows with which a round began."""

    kept: Ref
    rate: float
    """Of `kept`, as of HeldRows."""
    first: int
    """The first interval of `kept`."""
    since: dict[PortionKey, int] | None
    """None: a round before it began again since."""


class RowQueue(Struct):
    slot: int
    intervals: int
    """Of a round."""
    rounds: int
    """Of the job. In the last one nothing is sent."""
    prices: Prices
    window: int = 1
    """Rounds between two reports to the planner."""
    planner: str = ""
    parent: str = ""
    """The task above this trainer: rows move between its children."""
    turn: int = 0
    """Trainings begun: one may begin again while an earlier one still runs."""
    tag: Tag = ()
    """Of the last op of the training."""
    planned: int = -1
    """Round in which the plan was made."""
    flows: Ref | None = None
    """This slot's part of it."""
    lost: dict[int, Lost] = field(default_factory=dict)
    """slot -> what the server says of a trainer that it gave up at some time."""
    arrived: int = 0
    """The last interval whose rows were shared out."""
    known: float = 0.0
    """Rows in the node's files at that time."""
    begun: dict[int, RoundRows] = field(default_factory=dict)
    """round -> its rows, for the newest rounds."""
    held: dict[PortionKey, HeldRows] = field(default_factory=dict)
    since: dict[PortionKey, int] = field(default_factory=dict)
    """The first interval whose rows have not been processed."""
    open: dict[int, int] = field(default_factory=dict)
    """Owner -> the oldest round of whose parcels it may still ask."""
    sent: list[SentParcel] = field(default_factory=list)
    trainers: dict[int, str] = field(default_factory=dict)
    """slot -> the live trainer there, this one left out."""
    links: dict[int, NodeLink] = field(default_factory=dict)
    """slot -> link of its node."""
    discard: float = 0.0
    """Price of a discarded row."""
    expected: tuple[float, ...] = ()
    """Cost of a row that arrives, by the plan, as of Flows."""
    spent: Numbers = field(default_factory=dict)
    """Of the newest round: rows by their way, and what they cost."""
    number: int = 0
    """The round that is trained."""
    interval: int = 0
    weights: Ref | None = None
    opt: Ref | None = None
    busy_s: float = 0.0
    """Seconds that the ops of the newest training took."""
    row_s: float = 0.0
    """Seconds to process a row, when it last did so. Of rounds in a row the newest counts half, so that plans do not follow chance."""
    timed: int = 0
    """Round in which that was."""
    arriving: tuple[float, float] = (0.0, 0.0)
    """(rows in an interval of the newest round, bytes of a row)"""
    unchecked: dict[str, RowParcel] = field(default_factory=dict)
    """"owner.round" -> a parcel whose rows are being looked at."""
    nearby: Nearby | UnsetType = UNSET
    """If this trainer moves."""
    reported_at: float | UnsetType = UNSET
    """Then, the job time of its last report."""

    @property
    def era(self) -> int:
        return self.lost[self.slot].era if self.slot in self.lost else 0

    def step(self, event: Event, label: int) -> list[Command]:
        """What an event means for the rows. label: of a Save, if one is due. The last op of a training has the tag that `train` was given."""
        match event:
            case Started(roster) | Rewound(_, roster):
                return self.meet(roster)
            case Joined(peer):
                return self.joined(peer)
            case Nearby():
                self.nearby = event
            case Left(peer):
                self.trainers.pop(peer.slot, None)
            case Delivered(sender, RowParcel() | Used() | Flows() as message):
                return self.hear(sender, message)
            case Ran(("received", turn), refs, numbers) if turn == self.turn:
                self.arriving = numbers["arrived"] / max(self.intervals, self.number * self.intervals - self.arrived), numbers["row_bytes"]
                self.known = numbers["known"]
                self._count(numbers)
                return self._shared_out(refs, numbers, label)
            case Ran(("interval", turn, interval), refs, numbers, seconds) if (turn, interval) == (self.turn, self.interval):
                self.busy_s += seconds
                self.weights, self.opt = refs["weights"], refs.get("opt")
                return [self._next(numbers)]
            case Ran(tag, _, _, seconds) if tag == self.tag:  # the last of the training, with which the trainer goes on
                self.busy_s += seconds
            case Ran(("checked", name)) if name in self.unchecked:
                return self._take(self.unchecked.pop(str(name)))
            case Failed(("checked", name)) if name in self.unchecked:
                del self.unchecked[str(name)]
                return [Measure("updates", 1, "bad")]
        return []

    # -- others ------------------------------------------------------------------------

    def meet(self, roster: Iterable[Peer]) -> list[Command]:
        """All live tasks after a start or a fall-back."""
        everyone, self.trainers = tuple(roster), {}
        self.parent = next((peer.parent for peer in everyone if peer.slot == self.slot), self.parent)
        return [command for peer in everyone for command in self.joined(peer)]

    def joined(self, peer: Peer) -> list[Command]:
        """A task went live. A trainer may have fallen back behind the parcels that it had."""
        if peer.role == "planner":
            self.planner = peer.task
        if peer.slot >= 0:
            self.links[peer.slot] = peer.link
        if peer.slot < 0 or peer.slot == self.slot or peer.parent != self.parent:
            return []
        self.trainers[peer.slot] = peer.task
        return [Send(peer.task, sent.parcel) for sent in self.sent if sent.to == peer.slot and len(sent.used) < len(portions_of(sent.parcel))]

    def _learn(self, number: int, lost: Mapping[int, Lost]) -> None:
        """What the server's call for this round says of lost trainers."""
        before, self.lost = self.era, dict(lost)
        if self.era > before:
            self._drop([key for key, held in self.held.items() if key[0].owner != self.slot and held.era < self.era])
        stay = []
        for sent in self.sent:
            gone = self.lost.get(sent.to)
            if gone is not None and sent.parcel.era < gone.era:
                self._take_back(sent, gone)
            elif len(sent.used) < len(portions_of(sent.parcel)) or max(sent.used.values()) > number - WHOLE:
                stay.append(sent)
        self.sent = stay

    def was_lost(self, lost: Mapping[int, Lost]) -> bool:
        """Whether the server has given this trainer up since its last call."""
        return self.slot in lost and lost[self.slot].era > self.era

    def hear(self, sender: str, message: RowParcel | Used | Flows) -> list[Command]:
        match message:
            case RowParcel(slot) if self.trainers.get(slot) == sender:
                name = f"{slot}.{message.round}"
                self.unchecked[name] = message
                return [Run("check_rows", {"rows": message.rows}, ("checked", name), {"first": message.first, "last": message.last})]
            case Used(slot, portions, by) if self.trainers.get(slot) == sender:
                told = dict.fromkeys(portions, by)
                for at, sent in enumerate(self.sent):
                    if sent.to == slot and (used := {portion: told[portion] for portion in portions_of(sent.parcel) if portion in told}):
                        self.sent[at] = replace(sent, used=used | sent.used)
                return []
            case Flows(number, flows, discard, expected):
                if number > self.planned:
                    self.planned, self.flows, self.discard, self.expected = number, flows, discard, expected
                return []
        return [Measure("updates", 1, "bad")]

    def _take(self, parcel: RowParcel) -> list[Command]:
        owner, number = parcel.slot, parcel.round
        self.open[owner] = max(parcel.open, self.open.get(owner, 0))
        if number < self.open[owner] or parcel.era < self.era:
            return []
        finished = []
        for portion, (first, last) in portions_of(parcel).items():
            key = (portion, self.slot)
            if key not in self.held:
                self.held[key], self.since[key] = HeldRows(parcel.rows, first, last, parcel.rate, max(parcel.era, self.era)), first
            elif self.since[key] > last:
                finished.append(portion)
        sender = self.trainers.get(owner)
        return [Send(sender, Used(self.slot, tuple(finished), self.number))] if finished and sender else []

    def _take_back(self, sent: SentParcel, gone: Lost | None) -> None:
        """Rows of a parcel that the receiver has not used in an update that counted."""
        for portion, (first, last) in portions_of(sent.parcel).items():
            if gone is None or not gone.has(portion):
                self.held[portion, sent.to], self.since[portion, sent.to] = HeldRows(sent.parcel.rows, first, last, sent.parcel.rate), first

    def _drop(self, keys: Iterable[PortionKey]) -> None:
        for key in keys:
            del self.held[key], self.since[key]

    # -- a round -----------------------------------------------------------------------

    def train(self, number: int, weights: Ref, lost: Mapping[int, Lost], tag: Tag) -> list[Command]:
        """Begin the training of a round. tag: of its last op."""
        self.turn, self.tag = self.turn + 1, tag
        self._learn(number, lost)
        self.busy_s = 0.0
        self.number, self.weights, self.opt = number, weights, None
        self.interval = (number - 1) * self.intervals
        self.begun |= {other: replace(each, since=None) for other, each in self.begun.items() if other > number}
        if (begun := self.begun.get(number)) is not None:
            if begun.since is not None:
                self.since = {key: begun.since.get(key, held.first) for key, held in self.held.items()}
            self.begun[number] = replace(begun, since=dict(self.since))
            return [self._next()]
        flows = {} if self.flows is None or number >= self.rounds else {"flows": self.flows}
        tried = int(number - self.timed > IDLE)
        reach = {}
        if self.nearby:  # the parcels of a whole round must get through
            sending_s = self.intervals * self.arriving[0] * self.arriving[1] / (self.nearby.link.bandwidth_bytes_s or math.inf)
            reach = {"reach": ",".join(map(str, self._reach(self.nearby, (self.nearby.link.rtt_s or 0.0) + sending_s)))}
        return [
            Run(
                "receive_rows",
                flows,
                ("received", self.turn),
                {"slot": self.slot, "first": self.arrived + 1, "last": number * self.intervals, "known": self.known, "stay": tried, **reach},
            )
        ]

    def _reach(self, nearby: Nearby, seconds: float) -> Slots:
        """The other trainers that are expected to stay in range for so long."""
        return Slots.of(*(slot for slot, task in self.trainers.items() if nearby.seconds.get(task, 0.0) > seconds))

    def _shared_out(self, refs: dict[str, Ref], numbers: Numbers, label: int) -> list[Command]:
        first, last = self.arrived + 1, max(self.arrived, self.number * self.intervals)
        self.begun = {number: begun for number, begun in self.begun.items() if number > self.number - WHOLE}
        self.begun[self.number] = RoundRows(refs["kept"], numbers["kept"] / max(1, last + 1 - first), first, dict(self.since))
        self.arrived = last
        sends: list[Command] = []
        for name in sorted(name for name in refs if name.startswith("to")):
            slot = int(name.removeprefix("to"))
            waiting = [sent.parcel.round for sent in self.sent if sent.to == slot]
            era = self.lost[slot].era if slot in self.lost else 0
            rate = numbers.get(f"rows{slot}", 0.0) / (last + 1 - first)
            sent = SentParcel(slot, RowParcel(self.slot, self.number, first, last, refs[name], era, rate, min([*waiting, self.number])))
            if slot in self.trainers:
                self.sent.append(sent)
                sends.append(Send(self.trainers[slot], sent.parcel))
            else:
                self._take_back(sent, None)
        return [*([Save(label)] if sends else []), *sends, self._next()]

    def _count(self, numbers: Numbers) -> None:
        """What becomes of the rows that arrived, and the price of sending and discarding them."""
        mine, sent, cost = self.links.get(self.slot, NodeLink()), 0.0, 0.0
        flows = {int(name.removeprefix("rows")): rows for name, rows in numbers.items() if name.startswith("rows")}
        for to, rows in flows.items():
            sent += rows
            ends = (self.nearby.link, self.nearby.link) if self.nearby else (mine, self.links.get(to, NodeLink()))
            cost += rows * sending_price(numbers["row_bytes"], *ends, self.prices)
        costs = (0.0, cost, self.discard * numbers["discarded"])
        expected = self.expected if self.number < self.rounds else ()
        self.spent = {
            "rows_sent": sent,
            "rows_discarded": numbers["discarded"],
            **{SPENT + part: each for part, each in zip(PARTS, costs, strict=True)},
            **{PLANNED + part: each * numbers["arrived"] for part, each in zip(PARTS, expected, strict=False)},
            **{f"{FLOW}{to}": rows for to, rows in flows.items()},
        }

    def _next(self, numbers: Numbers | None = None) -> Run:
        """Train on the rows of the next interval."""
        assert self.weights is not None
        self.interval += 1
        begins, ends = self.interval == (self.number - 1) * self.intervals + 1, self.interval == self.number * self.intervals
        first = self.begun[self.number].first if begins else self.interval
        due = {key: self.since[key] for key, held in self.held.items() if self.since[key] <= min(held.last, self.interval - 1)}
        refs = {"weights": self.weights, "kept": self.begun[self.number].kept}
        rows = self.begun[self.number].rate * (self.interval + 1 - first)
        rows += sum(self.held[lot].rate * (min(self.held[lot].last, self.interval - 1) + 1 - since) for lot, since in due.items())
        more: dict[str, float | int | str] = {"slot": self.slot, "first": first, "interval": self.interval, "rows": rows, **(numbers or {})}
        for key, since in due.items():
            portion, receiver = key
            name = f"{portion.owner}.{portion.round}.{portion.number}.{receiver}"
            refs[f"from{name}"], more[f"since{name}"], more[f"last{name}"] = self.held[key].rows, since, self.held[key].last
            self.since[key] = self.interval
        if self.opt is not None:
            refs["opt"] = self.opt
        return Run("train_interval", refs, self.tag if ends else ("interval", self.turn, self.interval), more)

    def trained(self, examples: int) -> tuple[Portions, list[Command]]:
        """(portions of others in the finished training, messages about them and for the planner)."""
        self.spent[SPENT + PARTS[0]] = processing_price(self.busy_s, self.links.get(self.slot, NodeLink()), self.prices)
        self.spent["cost"] = sum(self.spent.get(SPENT + part, 0.0) for part in PARTS)
        since = (self.number - 1) * self.intervals
        used = sorted(key[0] for key, held in self.held.items() if key[0].owner != self.slot and self.since[key] > max(held.last, since))
        old = (self.number - WHOLE) * self.intervals
        asked = {key for key, held in self.held.items() if key[0].owner != self.slot and key[0].round >= self.open[key[0].owner]}
        self._drop([key for key, held in self.held.items() if held.last < self.since[key] <= old and key not in asked])
        told = {owner: tuple(portion for portion in used if portion.owner == owner) for owner in {portion.owner for portion in used}}
        sends = [
            Send(self.trainers[owner], Used(self.slot, portions, self.number)) for owner, portions in sorted(told.items()) if owner in self.trainers
        ]
        return tuple(used), [*sends, *self._report(examples)]

    def _report(self, examples: int) -> list[Command]:
        if examples:
            row_s = self.busy_s / examples
            recent = self.timed > 0 and self.number - self.timed <= 1
            self.row_s, self.timed = (self.row_s + row_s) / 2 if recent else row_s, self.number
        before = min(self.number - 1, (self.begun[self.number].first - 1) // self.intervals)  # the round of the training before this one
        if not (self.planner and self.row_s) or self.number // self.window == before // self.window or self.number >= self.rounds:
            return []
        arrived, row_bytes = self.arriving
        report = RowReport(self.slot, self.number, arrived, self.row_s, row_bytes, max(0, self.number - self.timed))
        if self.nearby:
            report = replace(report, reach=self._reach(self.nearby, max(0.0, self.nearby.at - (self.reported_at or 0.0))), link=self.nearby.link)
            self.reported_at = self.nearby.at
        return [Send(self.planner, report, latest=True)]


def portions_of(parcel: RowParcel) -> dict[Portion, tuple[int, int]]:
    """Portion -> its first and last interval."""
    intervals = ((parcel.first, parcel.last - 1), (parcel.last, parcel.last))
    return {Portion(parcel.slot, parcel.round, number): (first, last) for number, (first, last) in enumerate(intervals) if first <= last}
