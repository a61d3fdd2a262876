"""A job's closed rounds and the last events of its log, each with rows of its own in the journal. Pure."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import Finite, Whole
from fog_coordinator.state.effects import Row
from fog_coordinator.state.problem_texts import cut
from fog_learning.core.evaluation_sums import OWN, credible
from fog_learning.core.source_contributions import ADDS, GAIN, POOLED, SHARE, by_slot, without_parts

LOG_LINES: Final = 500
MAX_ROUND: Final = 1_000_000_000
"""Highest round number that is accepted from a peer."""


class ClosedRound(Struct, frozen=True):
    """One row of the history."""

    record: RoundRecord
    at: Finite
    """Coordinator time at which the record came."""


class LogLine(Struct, frozen=True):
    """One event of a job's log."""

    number: Whole
    at: Finite
    text: Annotated[str, Meta(max_length=1_000_000)]


decode_round = msgspec.msgpack.Decoder(ClosedRound).decode
decode_line = msgspec.msgpack.Decoder(LogLine).decode


def times_named(sets: Iterable[bytes], slots: Collection[int]) -> dict[int, int]:
    """slot -> number of the sets (Slots.bits) that have it. The sets are the rows of one table of bytes, so that a slot is one pass over a column."""
    if not slots:
        return {}
    width = max(slots) // 8 + 1
    table = b"".join(bits[:width].ljust(width, b"\0") for bits in sets if bits)
    lowest = int.from_bytes(b"\1" * (len(table) // width))
    columns = [int.from_bytes(table[at::width]) for at in range(width)]
    return {slot: (columns[slot // 8] >> slot % 8 & lowest).bit_count() for slot in slots}


class History:
    """Closed rounds by number. A round that is closed again (after a fall-back) replaces the older record."""

    def __init__(self, job: str) -> None:
        self._job = job
        self.seen = 0
        """The last round that the root's present instance has reported to this process, which it need not report again. Any other round may
        be one that the root has lost and closes anew."""
        self._clear()

    def _clear(self) -> None:
        self.rounds: dict[int, ClosedRound] = {}
        self.newest = 0
        self.weighed: dict[int, int] = {}
        """slot -> the newest round that says what this source is worth."""
        self.rated: dict[int, int] = {}
        """slot -> the newest round whose model it has rated on its own rows."""
        self.gains: dict[int, tuple[float, int, int]] = {}
        """slot -> (sum of its contributions, valued rounds, those of them in which it shared a cluster's value)."""
        self.paired = 0
        """The newest round that tells a number for each pair of slots; 0: none."""
        self.names: set[str] = set()
        """Of the numbers of whole rounds that any round has."""

    def load(self, body: bytes) -> None:
        self._put(decode_round(body))

    def cut(self, last: int) -> list[Row]:
        """Forget the rounds after `last`, which the root has lost; returns the rows that delete them from the journal."""
        rounds = self.rounds
        self._clear()
        for number in rounds:
            if number <= last:
                self._put(rounds[number])
        self.seen = min(self.seen, self.newest)
        return [Row("rounds", (self._job, number), None) for number in rounds if number > last]

    def add(self, now: float, records: tuple[RoundRecord, ...], *, most: int = MAX_ROUND) -> list[Row]:
        """Add records; returns the journal's rows of the new ones. most: rounds of the job."""
        rows = []
        for record in records:
            if not 0 <= record.round <= most:
                continue
            self.seen = record.round
            old = self.rounds.get(record.round)
            if old is not None and old.record == record:
                continue
            item = ClosedRound(record, now)
            self._put(item)
            rows.append(Row("rounds", (self._job, record.round), msgspec.msgpack.encode(item)))
        return rows

    def _put(self, item: ClosedRound) -> None:
        number, numbers = item.record.round, item.record.numbers
        if number in self.rounds:
            self._count_gains(self.rounds[number].record.numbers, -1)
        self._count_gains(numbers, 1)
        self.rounds[number] = item
        self.newest = max(self.newest, number)
        self.names.update(without_parts(numbers))
        if item.record.pairs:
            self.paired = max(self.paired, number)
        for slot in by_slot(numbers, ADDS).keys() | by_slot(numbers, SHARE).keys():
            self.weighed[slot] = max(self.weighed.get(slot, 0), number)
        for slot in by_slot(numbers, OWN):
            self.rated[slot] = max(self.rated.get(slot, 0), number)

    def _count_gains(self, numbers: dict[str, float], sign: int) -> None:
        for slot, gain in by_slot(numbers, GAIN).items():
            if credible(gain):
                total, rounds, pooled = self.gains.get(slot, (0.0, 0, 0))
                self.gains[slot] = total + sign * gain, rounds + sign, pooled + sign * (f"{POOLED}{slot}" in numbers)

    def silent(self, slots: Iterable[int]) -> dict[int, int]:
        """slot -> newest rounds in a row whose models lack its data, if they are more than half of all rounds; {} if the method does not tell
        whose data a model has. Rounds for which a slot was not chosen do not count."""
        absent, missed = set(slots), Counter[int]()
        for number in sorted(self.rounds, reverse=True):
            if not absent:
                break
            if not (record := self.rounds[number].record).slots:
                return {}
            absent = {slot for slot in absent if not Slots.in_bits(slot, record.slots)}
            missed.update(slot for slot in absent if not Slots.in_bits(slot, record.unchosen))
        due = self.due(missed)
        return {slot: rounds for slot, rounds in missed.items() if 2 * rounds > due[slot]}

    def due(self, slots: Collection[int], after: int = 0) -> dict[int, int]:
        """slot -> rounds after that one in which its update was due: all but those that client sampling left it out of."""
        unchosen = times_named((item.record.unchosen for number, item in self.rounds.items() if number > after), slots)
        return {slot: self.newest - after - times for slot, times in unchosen.items()}

    def after(self, number: int) -> list[ClosedRound]:
        return [self.rounds[key] for key in sorted(self.rounds) if key > number]


class Log:
    """The last LOG_LINES events of a job."""

    def __init__(self, job: str) -> None:
        self._job = job
        self.lines: deque[LogLine] = deque(maxlen=LOG_LINES)
        self._next = 0

    def load(self, bodies: list[bytes]) -> None:
        for line in sorted((decode_line(body) for body in bodies), key=lambda line: line.number):
            self.lines.append(line)
            self._next = line.number + 1

    def add(self, now: float, text: str) -> Row:
        line = LogLine(self._next, now, cut(text))
        self._next += 1
        self.lines.append(line)
        return self._row(line)

    def amend(self, number: int, text: str) -> Row | None:
        """Give a line of this process another text; None if it is not kept any more."""
        index = len(self.lines) - (self._next - number)
        if index < 0:
            return None
        self.lines[index] = LogLine(number, self.lines[index].at, cut(text))
        return self._row(self.lines[index])

    def _row(self, line: LogLine) -> Row:
        return Row("log", (self._job, line.number % LOG_LINES), msgspec.msgpack.encode(line))
