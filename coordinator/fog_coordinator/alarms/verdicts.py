"""Keeps each verdict until its node has it, and follows what the served versions say has come of it (ADR 100)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from fog_common.errors import Refused
from fog_common.wire.api.alarms import BASELINE_KINDS, Verdict
from fog_common.wire.serving.verdicts import MAX_SENT_VERDICTS, GivenVerdict, Outcome, VerdictReceipt, alarm_of
from fog_coordinator.alarms.records import AlarmRecord, AlarmRecords
from fog_coordinator.alarms.verdict_state import Answered, DiskChanged, Event, Served, Stage, VerdictState

MAX_AHEAD_S: Final = 60.0
"""An operator signs the time that the coordinator has just told it."""


def verdict_for(
    record: AlarmRecord, user: str, verdict: Verdict | None, force: bool, signed: Sequence[GivenVerdict], time: float
) -> GivenVerdict | None:
    """Return what the alarm's node is to be told, if anything. Raises Refused if the signed verdict is another."""
    if record.kind not in BASELINE_KINDS or not record.episodes or not (verdict or record.verdict_state):
        return None
    earlier = record.verdict_state and record.verdict_state.given
    unsigned = GivenVerdict(
        alarm=record.number,
        model=record.model,
        episodes=record.episodes,
        verdict=verdict,
        since=record.started_at,
        at=max(time, earlier.at + 0.001) if earlier else time,
        user=user,
        force=force,
    )
    if (given := next((each for each in signed if each.alarm == record.number), None)) is None:
        return unsigned
    # The alarm may have grown since it was signed.
    facts = {name: getattr(given, name) for name in ("since", "at", "certificate", "signature")}
    expected = replace(unsigned, episodes=record.episodes[: len(given.episodes)], **facts)
    if given != expected or given.at > time + MAX_AHEAD_S or (earlier and given.at <= earlier.at):
        raise Refused(f"alarm {record.number} has changed meanwhile; look at it, and try again")
    return given


class Verdicts:
    def __init__(self, records: AlarmRecords) -> None:
        self._records = records
        self._pending = {number for number, record in records.by_number.items() if record.effect == "pending"}
        self.has_lost_evidence: Callable[[AlarmRecord], bool] = lambda _: False
        """`LostDisks` sets it."""

    def give(self, record: AlarmRecord, given: GivenVerdict) -> None:
        needs_refit = given.verdict != "expected" or record.provisional or record.verdict_state is not None
        has_taught = record.verdict_state is not None and record.verdict_state.is_in_model
        record.verdict_state = VerdictState(given, needs_refit=needs_refit, has_taught=has_taught)
        self._pending.add(record.number)
        self._records.save(record)
        self.follow_evidence([record])

    def follow_evidence(self, records: Iterable[AlarmRecord]) -> None:
        """End the verdicts that wait for evidence which is lost, and resume those whose evidence is back."""
        for record in records:
            self.step(record, DiskChanged())

    def step(self, record: AlarmRecord, event: Event) -> None:
        if (old := record.verdict_state) and (new := old.step(event, not self.has_lost_evidence(record))) != old:
            record.verdict_state = new
            (self._pending.add if new.effect == "pending" else self._pending.discard)(record.number)
            self._records.save(record)

    def waiting(self, model: str, stage: Stage) -> Iterator[tuple[AlarmRecord, VerdictState]]:
        """Yield the verdicts that are `sent`, or those that are `stored`."""
        for record in filter(None, map(self._records.by_number.get, sorted(self._pending))):
            if (state := record.verdict_state) and (record.model, state.stage) == (model, stage):
                yield record, state

    def to_send(self, model: str, node: str) -> tuple[GivenVerdict, ...]:
        unconfirmed = (state.given for record, state in self.waiting(model, "sent") if record.node == node)
        return tuple(islice(unconfirmed, MAX_SENT_VERDICTS))

    def on_receipts(self, now: float, node: str, receipts: Iterable[VerdictReceipt]) -> None:
        for receipt in receipts:
            if (record := self._records.by_number.get(alarm_of(receipt.key))) and record.node == node:
                self.step(record, Answered(now, receipt))

    def follow_version(self, model: str, version: int, is_refit: bool, outcomes: Mapping[str, Outcome]) -> None:
        """Take the outcomes in the version that is served now, by their keys."""
        hidden_by: dict[str, list[int]] = {}
        for outcome in outcomes.values():
            for key in outcome.others if outcome.effect == "conflict" else ():
                hidden_by.setdefault(key, []).append(alarm_of(outcome.key))
        for record, state in self._of_model(model):
            found = outcomes.get(state.given.key)
            others = (*map(alarm_of, found.others), *hidden_by.get(found.key, ())) if found else ()
            self.step(record, Served(version, is_refit, found, others))

    def faults(self, model: str) -> dict[tuple[str, int], str]:
        """Return the machine of each confirmed fault, by its node and its alarm. A refused one has never been a test."""
        return {
            (record.node, record.number): record.machine
            for record, state in self._of_model(model)
            if state.given.verdict == "fault" and state.stage not in ("refused", "no_evidence", "lost")
        }

    def waived_faults(self, model: str) -> list[int]:
        return [record.number for record, state in self._of_model(model) if state.stage == "waived"]

    def _of_model(self, model: str) -> list[tuple[AlarmRecord, VerdictState]]:
        records = self._records.by_number.values()
        return [(each, each.verdict_state) for each in records if each.verdict_state and each.model == model]
