"""The stored alarms, and the rules by which the episodes that nodes report become one record each.

A record *stands* once one of its episodes names a change. From then on, only episodes with that change belong to it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from copy import copy
from heapq import nsmallest
from math import inf
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.api.alarms import BASELINE_KINDS, MODEL_KINDS, Alarm, AlarmKind, Verdict, VerdictEffect
from fog_common.wire.serving.alarms import Episode, have_same_cause, join_s, merged_causes
from fog_common.wire.serving.drift_text import describe_drift
from fog_common.wire.serving.monitoring import DriftState
from fog_common.wire.text import printable
from fog_coordinator.alarms.verdict_state import VerdictState
from fog_coordinator.alarms.watch_table import MachinePeriod
from fog_coordinator.state.api_views import view_of
from fog_coordinator.state.effects import EffectQueue, JournalRow

TABLE: Final = "alarms"
MAX_RECORDS: Final = 100_000
KEEP_S: Final = 90 * 86_400.0
PRUNED_AT_ONCE: Final = 1000
MAX_PARTS: Final = 32
JOINABLE_RECORDS: Final = 16
"""A recurrence is compared with this many of its machine's latest alarms."""
MUCH_HIGHER: Final = 3.0
MIN_RISE_S: Final = 60.0
REFIT_GRACE_S: Final = 120.0
REPORT_DELAY_S: Final = 3.0
"""How long a recurrence usually takes to reach the coordinator, including its hold time."""
WITNESS_SLACK_S: Final = 10.0
"""Two nodes that watch one machine see a fault begin and end within this time of each other."""
_UNLESS_TEXT: Final = "unless you close it with --fault or --expected"
_PROVISIONAL_TEXT: Final = f"it counts as normal once the machine has come back from it, {_UNLESS_TEXT}"
_LASTING_TEXT: Final = (
    "it is not learned, because the machine has not come back from it; close it with --normal if all is well, "
    "and otherwise with --fault"
)
_DRIFT_TEXT: Final = "check whether the model's answers are still right, and close it as normal if they are"
_REVIEW_TEXT: Final = f"it is among the most unusual that its machine has learned; it counts as normal, {_UNLESS_TEXT}"


class Part(Struct, array_like=True, gc=False):
    """An episode within a record. The one without a key is what the coordinator has seen itself."""

    node: str
    key: str
    revision: int = 0
    count: int = 0
    ended_at: float | None = None


class Witness(NamedTuple):
    """The node that reports an episode of a machine which other nodes name too."""

    has_machine: bool
    """Otherwise the machine has moved on, or is about to."""
    alarmed_at: float
    """When any node last said that the machine is in alarm."""


class AlarmRecord(Struct, kw_only=True, omit_defaults=True, gc=False):
    """See `Alarm` for the fields."""

    number: int = 0
    kind: AlarmKind
    machine: str
    node: str
    site: str
    model: str = ""
    version: int = 0
    started_at: float
    ended_at: float | None = None
    peak: float | None = None
    notable_peak: float = 0.0
    """The peak of its first rise, or the last one that was much higher."""
    causes: tuple[str, ...] = ()
    reason: str = ""
    trend: str = ""
    count: int = 0
    span_s: float = 0.0
    parts: tuple[Part, ...] = ()
    changes: tuple[int, ...] = ()
    """Two nodes that have watched at once may each have named one."""
    silenced: bool = False
    due_message: str = "alarm"
    """The next message that it causes: `alarm`, `worse`, `end`, or none."""
    acknowledged_by: str = ""
    released_by: str = ""
    closed_by: str = ""
    closed_at: float | None = None
    verdict: Verdict | None = None
    fault: str = ""
    note: str = ""
    provisional: bool = False
    is_learned: bool = False
    """Whether a refit of its learning period has come since, so that it needs no verdict."""
    is_in_review: bool = False
    is_lasting: bool = False
    """Whether its learning period has left it to a person. It stops being provisional when the period ends."""
    verdict_state: VerdictState | None = None
    job: str = ""
    drift: DriftState | None = None
    """For a node's drift, its serving job and what it reported first. Such a record has no parts."""

    @property
    def is_from_model(self) -> bool:
        return self.kind in MODEL_KINDS

    @property
    def stands(self) -> bool:
        return self.ended_at is None and bool(self.changes)

    @property
    def is_answered(self) -> bool:
        return self.verdict is not None or bool(self.released_by)

    @property
    def is_open(self) -> bool:
        needs_verdict = self.is_from_model and self.kind != "slow" and (self.is_in_review or not self.is_learned)
        return not self.is_answered and (self.ended_at is None or needs_verdict)

    @property
    def effect(self) -> VerdictEffect | None:
        return self.verdict_state.effect if self.verdict_state else None

    @property
    def needs_person(self) -> bool:
        return self.is_open or self.effect in ("conflict", "untested")

    @property
    def episodes(self) -> tuple[str, ...]:
        return tuple(part.key for part in self.parts if part.key and part.node == self.node)

    def awaits_refit(self, time: float) -> bool:
        """Whether a recurrence is no news, because the model is only just learning that this is normal."""
        state = self.verdict_state
        if state is None or self.verdict != "normal" or state.effect not in ("pending", "learned"):
            return False
        was_unseen = state.stage == "sent" and time < state.given.at - REPORT_DELAY_S  # its node was cut off
        return not was_unseen and time <= state.given.at + REFIT_GRACE_S

    def may_recur(self, time: float) -> bool:
        return self.ended_at is None or time <= self.ended_at + join_s(self.span_s)

    @property
    def text(self) -> str:
        if self.drift:
            return describe_drift(self.drift, self.causes) + (self.trend and f"; {self.trend}")
        size = "" if self.peak is None else f"{self.peak:.{int(self.peak < 10)}f} × the threshold"
        because = f", because of {' and '.join(self.causes[:2])}" if self.causes else ""
        if self.kind == "anomaly":
            what = (size or "an anomaly") + because
        elif self.kind == "slow":
            what = f"a slow change{size and f' to {size}'}{f'; {self.trend}' if self.trend else because}"
        elif self.kind == "class":
            what = " and ".join(self.causes)
        else:
            what = "not watched" if self.kind == "unwatched" else "cannot be reached"
        return what + (f", {self.count} times" if self.count > 1 else "") + (f"; {self.reason}" if self.reason else "")

    def to_api(self) -> Alarm:
        derived: dict[str, Any] = {"open": self.is_open, "effect_text": "", "conflicts": (), "evidence_problem": ""}
        if self.drift:
            derived["effect"], derived["effect_text"] = self._drift_effect()
        elif state := self.verdict_state:
            derived |= {"effect_text": state.text(self.machine, self.node), "conflicts": state.others}
        elif self.is_lasting and self.verdict is None:
            derived["effect_text"] = _LASTING_TEXT
        elif self.provisional and self.verdict is None:
            derived["effect_text"] = _REVIEW_TEXT if self.is_in_review else _PROVISIONAL_TEXT
        elif self.kind == "class" and self.verdict == "normal":
            derived["effect_text"] = "a classifier learns from labels, and not from verdicts; see `fogctl docs label`"
        return view_of(self, Alarm, is_drift=self.drift is not None, **derived)

    def _drift_effect(self) -> tuple[VerdictEffect | None, str]:
        if self.is_learned:
            return "learned", f"{self.node} has learned that this is normal"
        if self.verdict == "normal" and self.ended_at is None:
            return "pending", f"it takes effect once {self.node} has it"
        if self.verdict:
            return "none", f"{self.node} learns nothing from it"
        return None, _DRIFT_TEXT if self.kind == "slow" and self.is_open else ""


class AlarmRecords:
    """All records. `recent` has those that go on, may recur, or still owe a message. Times are Unix times."""

    def __init__(self, rows: Iterable[AlarmRecord], effects: EffectQueue) -> None:
        self._effects = effects
        self.by_number: dict[int, AlarmRecord] = {}
        self.by_machine: dict[str, list[AlarmRecord]] = {}
        self.recent: dict[int, AlarmRecord] = {}
        self._by_episode: dict[tuple[str, str], AlarmRecord] = {}
        self._by_change: dict[tuple[str, str], dict[int, AlarmRecord]] = {}
        """By machine and model, and by change."""
        for record in sorted(rows, key=lambda record: record.number):
            self._index(record)
            self._index_changes(record)
            self._by_episode.update(((part.node, part.key), record) for part in record.parts if part.key)
            if record.due_message or record.ended_at is None:
                self.recent[record.number] = record
        self._last_number = max(self.by_number, default=0)

    def open_records(self) -> list[AlarmRecord]:
        return [record for record in self.by_number.values() if record.is_open]

    def ongoing(self) -> list[AlarmRecord]:
        return [record for record in self.recent.values() if record.ended_at is None]

    def latest(self, machine: str, model: str) -> Iterator[AlarmRecord]:
        """Yield a machine's few latest records, the newest first, and then the older ones that stand."""
        records = self.by_machine.get(machine, [])[-JOINABLE_RECORDS:]
        yield from (record for record in reversed(records) if record.model == model)
        changed = self._by_change.get((machine, model), {}).values()
        yield from (record for record in changed if record.ended_at is None and record.number < records[0].number)

    def save(self, record: AlarmRecord) -> None:
        self.recent[record.number] = record
        self._effects.write(JournalRow(TABLE, (record.number,), msgspec.msgpack.encode(record)))

    def add_episode(
        self,
        node: str,
        site: str,
        episode: Episode,
        time: float,
        period: MachinePeriod | None = None,
        witness: Witness | None = None,
    ) -> None:
        """Take a report of an episode, which may be a repetition or overtaken. No time of it may lie after `time`."""
        is_news = (node, episode.key) not in self._by_episode
        if is_news and episode.kind == "unwatched" and witness and not witness.has_machine:
            return  # such as from a node that was cut off from its sources too, while another one watched
        causes = tuple(printable(cause) for cause in episode.causes)
        new = AlarmRecord(
            kind=episode.kind,
            machine=episode.machine.full_name(node, site),
            node=node,
            site=site,
            model=episode.model,
            version=episode.version,
            started_at=min(episode.started_at, time),
            causes=causes,
        )
        if period and episode.kind in BASELINE_KINDS and period.covers(new.started_at, episode.version):
            new.provisional, new.is_learned = True, period.ended_at is not None
        lasts_until = episode.ended_at or time
        has_machine = witness is None or witness.has_machine
        standing = self._by_change.get((new.machine, new.model), {}).get(episode.change)
        if standing and not has_machine:
            return  # only the machine's present node knows whether it still stands
        if (record := self._by_episode.get((node, episode.key))) is None:
            seen = standing if episode.change else self._seen_elsewhere(new, lasts_until, witness)
            record = seen or (self.add(new) if episode.change else self._joined(new, lasts_until))
            for earlier in record.parts if standing and episode.ended_at is None else ():
                earlier.ended_at = time if earlier.ended_at is None else earlier.ended_at
            part = self._add_part(record, Part(node, episode.key, count=episode.count if seen else 0))
        else:
            part = next(part for part in reversed(record.parts) if (part.node, part.key) == (node, episode.key))
            if episode.revision <= part.revision:
                return
            if standing:
                part.count = episode.count
            elif record.changes and has_machine and part.ended_at is not None and episode.ended_at is None:
                # The machine is back in another fault than the one that stands, which this node has not seen end.
                record = self.add(replace(new, started_at=time))
                part = self._add_part(record, Part(node, episode.key, count=episode.count - 1))
            elif witness and record.ended_at is None and part.ended_at is not None:  # it is back, still in alarm
                part.count = max(part.count, min(part.count + 1, episode.count))
            elif witness and record.ended_at is not None and episode.ended_at is None and episode.count <= part.count:
                if not witness.has_machine:
                    return  # it has missed the end, which another node has seen
                # The machine is back in another fault, which this node takes for the one that it saw last.
                part.count, episode = episode.count - 1, replace(episode, recurred_at=time)
            if (began_at := _news_since_closing(record, part, episode)) is not None:
                new.started_at = min(began_at, time)
                self.end(record, new.started_at)
                seen = self._seen_elsewhere(new, lasts_until, witness)
                seen = None if seen is record else seen
                record = seen or self._joined(new, lasts_until)
                count = episode.count if seen else min(part.count, episode.count - 1)
                part = self._add_part(record, Part(node, episode.key, count=count))
        if episode.change not in (0, *record.changes) and len(record.changes) < MAX_PARTS:
            record.changes += (episode.change,)
            self._index_changes(record)
        if (witness or standing) and has_machine and None in (part.ended_at, episode.ended_at):
            _take_over(record, node, episode, min(lasts_until, time))
        if episode.ended_at is None:
            part.ended_at = None
        else:  # a node that was stopped learns of an end only when it runs again
            known_end = part.ended_at if episode.count <= part.count else None
            part.ended_at = max(record.started_at, min(episode.ended_at, known_end or time))
        if has_machine or all(each.node == node for each in record.parts):
            record.count += max(0, episode.count - part.count)
        part.revision, part.count = episode.revision, max(part.count, episode.count)
        record.span_s, reason = episode.span_s, printable(episode.reason)
        record.trend, record.reason = (reason, "") if record.kind == "slow" else ("", reason)
        is_highest = (episode.peak or 0.0) >= (record.peak or 0.0)
        record.causes = merged_causes(record.causes, causes, is_highest)
        if episode.peak is not None and is_highest:
            is_worse = record.kind != "slow" and _is_much_worse(record, episode)
            if is_worse or not record.notable_peak or _is_first_rise(record, episode):
                record.notable_peak = episode.peak
            if is_worse and record.due_message == "end":
                record.due_message, record.acknowledged_by = "worse", ""
            record.peak = episode.peak
        if record.provisional and period and period.lasting == episode.key:
            _leave_to_person(record, period)
        self._save_parts(record)

    def follow_period(self, period: MachinePeriod, version: int, review: Collection[str]) -> None:
        """Take what a version has learned of a period. `review` has the episodes that return for a review."""
        for record in self.by_machine.get(period.machine, ()):
            if record.model == period.model and (record.provisional or record.is_lasting) and record.version < version:
                before = copy(record)
                record.is_learned, record.is_lasting = True, False
                record.is_in_review |= not {*record.episodes}.isdisjoint(review)
                if any(part.key == period.lasting for part in record.parts):
                    _leave_to_person(record, period)
                if record != before:
                    self.save(record)

    def begin(self, new: AlarmRecord, time: float) -> None:
        """Record something that the coordinator sees itself, and that no record has yet."""
        record = self._joined(new, time)
        record.count += record.ended_at is not None or not record.parts
        part = next((part for part in record.parts if not part.key), None) or self._add_part(record, Part("", ""))
        part.ended_at, record.reason = None, new.reason
        self._save_parts(record)

    def end(self, record: AlarmRecord, time: float) -> None:
        for part in record.parts:
            if part.ended_at is None:
                part.ended_at = max(time, record.started_at)
        self._save_parts(record)

    def prune(self, time: float) -> None:
        """Delete old records, but no verdict that has an effect. The newest stays, so that no number is used twice."""
        others = (record for record in self.by_number.values() if record.number != self._last_number)
        records = (record for record in others if record.effect in (None, "none"))
        self._delete([record for record in records if record.ended_at is not None and record.ended_at < time - KEEP_S])

    def _joined(self, new: AlarmRecord, lasts_until: float) -> AlarmRecord:
        """Return the record of which `new` is a recurrence, or else add it."""
        for record in self.latest(new.machine, new.model):
            is_alike = record.kind == new.kind and have_same_cause(record.causes, new.causes)
            is_near = record.may_recur(new.started_at) and record.started_at <= lasts_until + join_s(record.span_s)
            is_joinable = record.verdict is None and not record.is_learned and record.provisional == new.provisional
            if is_alike and is_near and is_joinable and not record.changes and len(record.parts) < MAX_PARTS:
                record.started_at = min(record.started_at, new.started_at)
                return record
        return self.add(new)

    def _seen_elsewhere(self, new: AlarmRecord, lasts_until: float, witness: Witness | None) -> AlarmRecord | None:
        """Return the record of what another node has seen at the same time. Even a closed one takes a second witness."""
        if witness is None:
            return None
        for record in self.latest(new.machine, new.model):
            ends = {part.node: inf if part.ended_at is None else part.ended_at for part in record.parts if part.key}
            if (
                record.kind != new.kind
                or record.changes
                or len(record.parts) >= MAX_PARTS
                or ends.pop(new.node, -inf) >= new.started_at - 1
            ):
                continue
            end = max(ends.values(), default=-inf) + WITNESS_SLACK_S
            if record.verdict is not None:  # it must not hide another fault
                end = min(end, witness.alarmed_at + join_s(record.span_s) + record.span_s)
                end = end if have_same_cause(record.causes, new.causes) else -inf
            if new.started_at <= end and record.started_at <= lasts_until + WITNESS_SLACK_S:
                record.started_at = min(record.started_at, new.started_at)
                return record
        return None

    def add(self, record: AlarmRecord) -> AlarmRecord:
        if len(self.by_number) >= MAX_RECORDS:  # a node that floods pushes out only its own records
            ((node, count),) = Counter(each.node for each in self.by_number.values()).most_common(1)
            its_records = (each for each in self.by_number.values() if each.node == node)
            surplus = min(PRUNED_AT_ONCE, 1 + count // 10)
            self._delete(
                nsmallest(
                    surplus, its_records, key=lambda each: (each.ended_at is None, each.effect == "test", each.number)
                )
            )
        self._last_number = record.number = self._last_number + 1
        self._index(record)
        return record

    def _index(self, record: AlarmRecord) -> None:
        self.by_number[record.number] = record
        self.by_machine.setdefault(record.machine, []).append(record)

    def _index_changes(self, record: AlarmRecord) -> None:
        for change in record.changes:
            self._by_change.setdefault((record.machine, record.model), {})[change] = record

    def _add_part(self, record: AlarmRecord, part: Part) -> Part:
        if len(record.parts) >= MAX_PARTS:  # a change outlasts any number of restarts
            first, dropped, *others = record.parts
            record.parts = (first, *others)
            self._by_episode.pop((dropped.node, dropped.key), None)
        if record.parts and record.ended_at is None:  # a second witness of the same occurrence
            part.count = max(1, part.count)
        record.parts += (part,)
        if part.key:
            self._by_episode[part.node, part.key] = record
        return part

    def _save_parts(self, record: AlarmRecord) -> None:
        ends = [part.ended_at for part in record.parts if part.ended_at is not None]
        record.ended_at = max(ends) if len(ends) == len(record.parts) else None
        if record.ended_at is None and record.verdict is None and not record.due_message:
            record.due_message = "end" if record.changes else "alarm"
        self.save(record)

    def _delete(self, records: list[AlarmRecord]) -> None:
        for record in records:
            del self.by_number[record.number]
            self.recent.pop(record.number, None)
            for part in record.parts:
                if self._by_episode.get((part.node, part.key)) is record:
                    del self._by_episode[part.node, part.key]
            for change in record.changes:
                self._by_change[record.machine, record.model].pop(change, None)
            self._effects.write(JournalRow(TABLE, (record.number,), None))
        for machine in {record.machine for record in records}:
            if kept := [record for record in self.by_machine.pop(machine) if record.number in self.by_number]:
                self.by_machine[machine] = kept


def _leave_to_person(record: AlarmRecord, period: MachinePeriod) -> None:
    record.is_learned, record.is_lasting = False, True
    if record.provisional and period.ended_at is not None:
        record.provisional, record.due_message = False, record.due_message or "alarm"


def _take_over(record: AlarmRecord, node: str, episode: Episode, time: float) -> None:
    """From now on this node says when the alarm ends. Its evidence counts, unless a verdict has gone to another."""
    for part in record.parts:
        if part.key and part.node != node and part.ended_at is None:
            part.ended_at = max(time, record.started_at)
    # It may have seen only how the score faded, or have its peak from an earlier fault.
    has_evidence = episode.peak is None or (episode.peak > 1 and episode.peak_at >= record.started_at - WITNESS_SLACK_S)
    if record.verdict_state is None and has_evidence:
        record.node = node


def _is_first_rise(record: AlarmRecord, episode: Episode) -> bool:
    """The score of any fault rises until the model's windows have filled with it."""
    return episode.peak_at <= record.started_at + max(MIN_RISE_S, 1.5 * episode.span_s)


def _is_much_worse(record: AlarmRecord, episode: Episode) -> bool:
    return 0 < MUCH_HIGHER * record.notable_peak <= (episode.peak or 0.0) and not _is_first_rise(record, episode)


def _news_since_closing(record: AlarmRecord, part: Part, episode: Episode) -> float | None:
    """Return when something began that the verdict cannot have meant, or None."""
    if record.closed_at is None or record.changes:
        return None
    has_recurred = episode.count > part.count and (part.ended_at is not None or episode.recurred_at > record.closed_at)
    if has_recurred and not record.awaits_refit(episode.recurred_at):
        return episode.recurred_at
    return episode.peak_at if _is_much_worse(record, episode) else None
