"""A job's completed rounds and the last lines of its log, each with rows in the journal.

In a `RoundRecord`, `numbers` holds the metrics, `slots` the slots whose data the model includes, and `unchosen` the
slots that client sampling left out. A metric whose name has a `/`, such as `gain/3`, is a *breakdown*: a value for one
slot. A slot's *gain* is its part of a round's improvement of the model, and is *pooled* if it was measured only for the
slot's whole cluster of nodes.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, field

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import Finite, NonNegativeInt
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.problem_texts import truncate_text
from fog_learning.core.evaluation.evaluation_sums import PER_SLOT_PREFIX, is_number_in_range
from fog_learning.core.evaluation.source_contributions import (
    ADDED_VALUE_PREFIX,
    GAIN_PREFIX,
    POOLED_PREFIX,
    SHARE_PREFIX,
    metrics_by_slot,
    without_breakdowns,
)

MAX_LOG_LINES: Final = 500
MAX_ROUND: Final = 1_000_000_000
"""The highest round number that is accepted from a node."""


class ClosedRound(Struct, frozen=True):
    """One completed round in a job's history."""

    record: RoundRecord
    received_at: Finite = field(name="at")
    """The coordinator's time when the record arrived."""


class LogLine(Struct, frozen=True):
    """One event of a job's log."""

    number: NonNegativeInt
    logged_at: Finite = field(name="at")
    text: Annotated[str, Meta(max_length=1_000_000)]


def count_slot_occurrences(bitsets: Iterable[bytes], slots: Collection[int]) -> dict[int, int]:
    """Count, for each slot, the bitsets (`Slots.bits`) that contain it.

    The bitsets are laid out as the rows of one table of bytes, so that counting a slot is one pass over a column. Each
    column is read as one big integer, shifted so that the slot's bit is the lowest of every byte, and masked.
    """
    if not slots:
        return {}
    width = max(slots) // 8 + 1
    table = b"".join(bits[:width].ljust(width, b"\0") for bits in bitsets if bits)
    low_bit_mask = int.from_bytes(b"\1" * (len(table) // width))
    columns = [int.from_bytes(table[offset::width]) for offset in range(width)]
    return {slot: ((columns[slot // 8] >> (slot % 8)) & low_bit_mask).bit_count() for slot in slots}


class RoundHistory:
    """A job's completed rounds by number. A round that is closed again after a rollback replaces the older record."""

    def __init__(self, job: str) -> None:
        self._job = job
        self.last_reported_round = 0
        """The last round that the running root has reported to this process, and need not report again.

        Any other round may be one that the root has lost and will close again.
        """
        self._clear()

    def _clear(self) -> None:
        self.rounds: dict[int, ClosedRound] = {}
        self.newest_round = 0
        self.last_contribution_round: dict[int, int] = {}
        """For each slot, the newest round that measures its data's contribution."""
        self.last_evaluated_round: dict[int, int] = {}
        """For each slot, the newest round whose model it has evaluated on its local rows."""
        self.gains: dict[int, tuple[float, int, int]] = {}
        """For each slot: its total gain, the number of rounds with a gain, and the number with a pooled one."""
        self.last_pairwise_round = 0
        """The newest round that reports a value for each pair of slots, or 0 if none does."""
        self.metric_names: set[str] = set()
        """The names of all metrics that any round has, without their breakdowns."""

    def rename(self, job: str) -> list[JournalRow]:
        """Take the job's new id, and return all rows under it."""
        self._job = job
        return [
            JournalRow("rounds", (job, round_number), msgspec.msgpack.encode(closed_round))
            for round_number, closed_round in self.rounds.items()
        ]

    def truncate_after(self, last_round: int) -> list[JournalRow]:
        """Forget the rounds after `last_round`, which the root has lost. Return the rows that delete them."""
        rounds = self.rounds
        self._clear()
        for round_number in rounds:
            if round_number <= last_round:
                self.put(rounds[round_number])
        self.last_reported_round = min(self.last_reported_round, self.newest_round)
        return [
            JournalRow("rounds", (self._job, round_number), None)
            for round_number in rounds
            if round_number > last_round
        ]

    def add(self, now: float, records: tuple[RoundRecord, ...], *, max_round: int = MAX_ROUND) -> list[JournalRow]:
        """Add the records of rounds up to `max_round`, and return the journal rows of those that are new or changed."""
        rows = []
        for record in records:
            if not 0 <= record.round <= max_round:
                continue
            self.last_reported_round = record.round
            old = self.rounds.get(record.round)
            if old is not None and old.record == record:
                continue
            closed_round = ClosedRound(record, now)
            self.put(closed_round)
            rows.append(JournalRow("rounds", (self._job, record.round), msgspec.msgpack.encode(closed_round)))
        return rows

    def put(self, closed_round: ClosedRound) -> None:
        round_number = closed_round.record.round
        metrics = closed_round.record.numbers
        if round_number in self.rounds:
            self._count_gains(self.rounds[round_number].record.numbers, -1)
        self._count_gains(metrics, 1)
        self.rounds[round_number] = closed_round
        self.newest_round = max(self.newest_round, round_number)
        self.metric_names.update(without_breakdowns(metrics))
        if closed_round.record.pairs:
            self.last_pairwise_round = max(self.last_pairwise_round, round_number)
        # Two breakdowns measure a contribution: how much the slot's features improve the main metric, and their share
        # of the weights in the layer that combines all slots' features.
        for slot in metrics_by_slot(metrics, ADDED_VALUE_PREFIX).keys() | metrics_by_slot(metrics, SHARE_PREFIX).keys():
            self.last_contribution_round[slot] = max(self.last_contribution_round.get(slot, 0), round_number)
        # This breakdown is the main metric on the slot's own held-out examples.
        for slot in metrics_by_slot(metrics, PER_SLOT_PREFIX):
            self.last_evaluated_round[slot] = max(self.last_evaluated_round.get(slot, 0), round_number)

    def _count_gains(self, metrics: dict[str, float], sign: int) -> None:
        """Add a round's gains to the totals if `sign` is 1, or take them out again if it is -1."""
        for slot, gain in metrics_by_slot(metrics, GAIN_PREFIX).items():
            if is_number_in_range(gain):  # a node may report NaN or an absurdly large value
                total, rounds, pooled_rounds = self.gains.get(slot, (0.0, 0, 0))
                if f"{POOLED_PREFIX}{slot}" in metrics:
                    pooled_rounds += sign
                self.gains[slot] = (total + sign * gain, rounds + sign, pooled_rounds)

    def silent_slots(self, slots: Iterable[int]) -> dict[int, int]:
        """Return the slots that have gone silent, each with the number of latest consecutive rounds that lack its data.

        Only rounds for which a slot was sampled count. It is silent if that latest run of misses is more than half of
        them. The result is empty if the training method does not report whose data a model includes.
        """
        absent = set(slots)
        missed = Counter[int]()
        for round_number in sorted(self.rounds, reverse=True):
            if not absent:
                break
            record = self.rounds[round_number].record
            if not record.slots:
                return {}
            absent = {slot for slot in absent if not Slots.in_bits(slot, record.slots)}
            missed.update(slot for slot in absent if not Slots.in_bits(slot, record.unchosen))
        expected_rounds = self.expected_rounds(missed)
        return {slot: rounds for slot, rounds in missed.items() if 2 * rounds > expected_rounds[slot]}

    def contributing_slots(self, slots: Collection[int], needs_all_rounds: bool = False) -> set[int]:
        """Return those of the slots whose data is in the last model, or all if the method does not report that.

        A network forgets a slot that has delivered nothing in the last quarter of the rounds, and in the last three,
        although it was asked.
        """
        records = [record for record in self.records if record.slots]
        late = records if needs_all_rounds else records[-max(3, len(records) // 4) :]
        ever, lately = (count_slot_occurrences((each.slots for each in part), slots) for part in (records, late))
        unasked = count_slot_occurrences((each.unchosen for each in late), slots)
        needed = {slot: min(len(late) - unasked[slot], len(late) if needs_all_rounds else 1) for slot in slots}
        return {slot for slot in slots if not records or (ever[slot] and lately[slot] >= needed[slot])}

    def expected_rounds(self, slots: Collection[int], after_round: int = 0) -> dict[int, int]:
        """Count, for each slot, the rounds after `after_round` in which client sampling did not leave it out."""
        unsampled_bitsets = (
            closed_round.record.unchosen
            for round_number, closed_round in self.rounds.items()
            if round_number > after_round
        )
        unsampled_counts = count_slot_occurrences(unsampled_bitsets, slots)
        return {slot: self.newest_round - after_round - times for slot, times in unsampled_counts.items()}

    @property
    def records(self) -> list[RoundRecord]:
        """The records of all rounds from the first, in order."""
        return [closed_round.record for closed_round in self.rounds_after(0)]

    def metrics_of(self, round_number: int | None) -> dict[str, float]:
        """Return a round's metrics, which are empty if there is no such round."""
        return self.rounds[round_number].record.numbers if round_number in self.rounds else {}

    def rounds_after(self, round_number: int) -> list[ClosedRound]:
        return [self.rounds[key] for key in sorted(self.rounds) if key > round_number]


class JobLog:
    """The last `MAX_LOG_LINES` lines of a job's log. The journal stores them as a ring buffer."""

    def __init__(self, job: str) -> None:
        self._job = job
        self.lines: deque[LogLine] = deque(maxlen=MAX_LOG_LINES)
        self._next_number = 0

    def load(self, lines: list[LogLine]) -> None:
        for line in sorted(lines, key=lambda line: line.number):
            self.lines.append(line)
            self._next_number = line.number + 1

    def rename(self, job: str) -> list[JournalRow]:
        """Take the job's new id, and return all rows under it."""
        self._job = job
        return [self._row(line) for line in self.lines]

    def add(self, now: float, text: str) -> JournalRow:
        line = LogLine(self._next_number, now, truncate_text(text))
        self._next_number += 1
        self.lines.append(line)
        return self._row(line)

    def amend(self, number: int, text: str) -> JournalRow | None:
        """Replace the text of a line that this process has added. Return its row, or None if it is no longer kept."""
        index = len(self.lines) - (self._next_number - number)
        if index < 0:
            return None
        self.lines[index] = LogLine(number, self.lines[index].logged_at, truncate_text(text))
        return self._row(self.lines[index])

    def _row(self, line: LogLine) -> JournalRow:
        return JournalRow("log", (self._job, line.number % MAX_LOG_LINES), msgspec.msgpack.encode(line))
