"""Raises an alarm for the drift that a serving node reports in its heartbeat, and tells the node what is normal.

Changed inputs are a `slow` alarm, and a faulty camera or sensor is an `unwatched` one. The record's machine is the node.
An *acceptance* travels in the node's deployment for a short time, because the operator vouches only for the present.
After the verdict `normal`, it is sent again whenever the node reports the very alarm that was judged.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from math import inf
from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.states import ENDED_STATES, RUNNING
from fog_common.wire.serving.alarms import merged_causes
from fog_common.wire.serving.drift_text import is_device_fault
from fog_common.wire.serving.monitoring import ACCEPTANCE_LIFETIME_S, DriftAcceptance, DriftState
from fog_common.wire.text import format_list, printable
from fog_coordinator.alarms.records import AlarmRecord, AlarmRecords
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.serving.served import SentAcceptance

REJOIN_GRACE_S: Final = 60.0
"""How long an alarm outlasts its node's part in the job."""
MAX_DELAY_S: Final = 3600.0
"""How much later than its source a node's drift may notice that a camera has failed."""
SEARCHED_RECORDS: Final = 1000


class DriftAlarms:
    def __init__(self, fleet_state: FleetState, records: AlarmRecords) -> None:
        self._fleet, self._records = fleet_state, records
        self._left_at: dict[int, float] = {}

    def sweep(self, now: float, time: float) -> None:
        unconfirmed = {record.number: record for record in self._records.ongoing() if record.drift}
        reports: dict[tuple[str, str], DriftState | None] = {}
        for job in self._fleet.job_table.placed_jobs:
            for node in self._fleet.node_table.known(job.roster) if job.serving else ():
                if (state := serving_state(job, node)) and state.active_version:
                    drift = reports[job.id, node.node] = state.monitor.drift if state.monitor else None
                    if drift and (record := self._follow(now, time, job, node, state.active_version, drift)):
                        unconfirmed.pop(record.number, None)
        earlier, self._left_at = self._left_at, {}
        for number, record in unconfirmed.items():
            if (record.job, record.node) in reports:
                self._end(record, time, reports[record.job, record.node])
            elif self._has_left(record):
                self._left_at[number] = earlier.get(number, now)
                if now >= self._left_at[number] + REJOIN_GRACE_S:
                    self._end(record, time, None)

    def send_acceptance(
        self, now: float, job: Job, nodes: Sequence[str], request: tuple[str, str], forget: bool = False
    ) -> int:
        """Return its number, which is a time, since a counter would repeat itself after the journal is lost."""
        assert job.serving is not None
        earlier = job.serving.drift_acceptances
        number = max([int(1000 * now), *(sent.acceptance.number + 1 for sent in earlier.values())])
        if nodes:
            sent = SentAcceptance(DriftAcceptance(number, forget), now + ACCEPTANCE_LIFETIME_S, request)
            kept = {node: each for node, each in earlier.items() if self._fleet.node_table.get(node)}
            job.serving.drift_acceptances = kept | dict.fromkeys(nodes, sent)
            action = "to learn anew what is normal" if forget else "to take the present inputs as normal"
            self._fleet.log(now, job, f"{request[0]} tells {format_list(nodes)} {action}")
            self._fleet.write_job(job)
            for node in nodes:
                self._fleet.desired_state.mark_changed(node)
        return number

    def _follow(
        self, now: float, time: float, job: Job, node: Node, version: int, drift: DriftState
    ) -> AlarmRecord | None:
        """Return the record of the alarm that the node reports, if any, after bringing it up to date."""
        if drift.state != "drifting" or job.serving is None:
            return None
        drift = replace(drift, feature=_in_words(drift.feature))
        its_records = (each for each in reversed(self._records.by_machine.get(node.node, ())) if each.job == job.id)
        record = next((each for each in its_records if each.version == version and _is_same(each.drift, drift)), None)
        if record is None:
            record = AlarmRecord(
                kind="unwatched" if is_device_fault(drift) else "slow",
                machine=node.node,
                node=node.node,
                site=node.profile.site,
                model=job.serving.model,
                version=version,
                started_at=min(drift.since or time, time),
                count=1,
                job=job.id,
                drift=drift,
            )
            if record.kind == "unwatched" and self._has_source_said_so(record):
                return None
            self._records.save(self._records.add(record))
        causes = merged_causes(record.causes, (drift.feature,) if drift.feature else (), False)
        if (causes, trend := _trend(record, drift), None) != (record.causes, record.trend, record.ended_at):
            if record.ended_at is not None and record.kind == "unwatched":
                record.due_message = record.due_message or "alarm"
            record.causes, record.trend, record.ended_at = causes, trend, None
            self._records.save(record)
        sent = job.serving.drift_acceptances.get(node.node)
        is_on_its_way = sent and now < sent.expires_at and sent.acceptance.number != drift.accepted
        if record.verdict == "normal" and not is_on_its_way:
            self.send_acceptance(now, job, [node.node], (record.closed_by, f"alarm {record.number}"))
        return record

    def _has_source_said_so(self, new: AlarmRecord) -> bool:
        return any(
            (each.kind, each.node, each.model, each.drift) == (new.kind, new.node, new.model, None)
            and each.started_at <= new.started_at <= min(each.ended_at or inf, each.started_at + MAX_DELAY_S)
            for each in islice(reversed(self._records.by_number.values()), SEARCHED_RECORDS)
        )

    def _has_left(self, record: AlarmRecord) -> bool:
        """A node that is offline, or whose job is paused, comes back with its alarm."""
        entry, node = self._fleet.job_table.get(record.job), self._fleet.node_table.get(record.node)
        if entry is None or entry.job.state in ENDED_STATES or node is None or node.revoked or node.drain:
            return True
        return node.online and entry.job.state == RUNNING and node.node not in entry.job.roster

    def _end(self, record: AlarmRecord, time: float, drift: DriftState | None) -> None:
        """If an acceptance has ended the alarm, that is its verdict."""
        entry = self._fleet.job_table.get(record.job)
        sent = entry.job.serving.drift_acceptances.get(record.node) if entry and entry.job.serving else None
        if sent and drift and record.drift and record.drift.accepted != drift.accepted == sent.acceptance.number:
            record.verdict, record.fault, record.is_learned = "normal", "", True
            record.closed_by, record.closed_at = sent.request[0], record.closed_at or time
        record.ended_at = max(time, record.started_at)
        self._records.save(record)


def _is_same(first: DriftState | None, now: DriftState) -> bool:
    return first is not None and (first.since, first.cause, first.accepted) == (now.since, now.cause, now.accepted)


def _in_words(feature: str) -> str:
    is_answer = feature in ("predicted class", "top probability") or feature.startswith("probability of ")
    return "the model's answers" if is_answer else printable(feature, 100)


def _trend(record: AlarmRecord, drift: DriftState) -> str:
    if record.kind != "slow" or not (record.drift and record.drift.score) or drift.score is None:
        return ""
    if drift.score <= 1:
        return "it is fading"
    return "it has grown since it began" if drift.score >= 2 * record.drift.score else "it has not grown much so far"
