"""Makes and signs the settings of a worker's machines."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from fog_common.wire.serving.alarms import (
    MachineId,
    MachineSettings,
    SignedSettings,
    WatchReport,
    WatchSettings,
    settings_digest,
)
from fog_coordinator.alarms.machine_table import Forgotten, MachineTable, Watch
from fog_coordinator.alarms.records import AlarmRecords
from fog_coordinator.alarms.verdicts import Verdicts
from fog_coordinator.alarms.watch_table import WatchTable
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.machines import MachineKey


class NodeSettings:
    def __init__(
        self,
        fleet_state: FleetState,
        table: MachineTable,
        records: AlarmRecords,
        verdicts: Verdicts,
        watches: WatchTable,
    ) -> None:
        self._verdicts = verdicts
        self._watches = watches
        self._fleet_state = fleet_state
        self._table = table
        self._records = records

    def are_applied(self, time: float, node: str, worker: WatchReport) -> bool:
        return settings_digest(self._content(time, worker.job, node)) == worker.settings_digest

    def remember_returned(self, time: float, node: str, worker: WatchReport) -> None:
        """A node that knows a machine to be forgotten reports it only if it has sent again since."""
        known = self._table.watches.get((worker.job, node), {})
        reported = filter(None, (known.get(each.machine) for each in worker.machines))
        returned = [watch for watch in reported if self._table.is_forgotten(watch)]
        for watch in returned if returned and self.are_applied(time, node, worker) else ():
            self._table.remember(watch)

    def signed(self, time: float, node: str, worker: WatchReport) -> SignedSettings:
        settings = SignedSettings(worker.job, worker.challenge, self._content(time, worker.job, node))
        if (keys := self._fleet_state.credentials.keys) is None:
            return settings
        return replace(settings, certificate=keys.certificate, signature=keys.sign(settings.bytes_to_sign(node)))

    def learned_thresholds(self, job: Job) -> dict[int, float]:
        """Return the threshold of each served version that has a known one."""
        if (serving := job.serving) is None:
            return {}
        thresholds = {}
        for number, served in sorted((serving.other_versions | {serving.active.version: serving.active}).items()):
            version = self._fleet_state.models.get(serving.model, number)
            if served.export.signature.baselines:
                thresholds[number] = 1.0
            elif version and version.card and (threshold := version.card.threshold) and 0 < threshold.score < 1e15:
                thresholds[number] = threshold.score
        return thresholds

    def _shared_watches(self, job: Job, node: str) -> dict[MachineId, Watch]:
        """A node that stands by has the settings already, so that they hold from its first answer."""
        if job.serving is None or node not in job.serving.machines.roles:
            return {}
        watches = (watch for name in job.roster for watch in self._table.watches.get((job.id, name), {}).values())
        by_key = job.serving.machines.by_key
        return {
            watch.id: watch
            for watch in watches
            if (machine := by_key.get(MachineKey(watch.site, watch.id.source, watch.id.name))) and node in machine.roles
        }

    def _forgotten(self, job: Job, name: str) -> list[Forgotten]:
        if job.serving is None or (node := self._fleet_state.node_table.get(name)) is None:
            return []
        forgotten = self._table.forgotten_on(job.serving.model, name, node.profile.site)
        return [each for each in forgotten if each.id.source in (node.profile.sources or ())]

    def _content(self, time: float, job: str, node: str) -> bytes:
        machines = {}
        for machine_id, name in self._table.tuned.get(node, {}).items():
            sensitivity = self._table.sensitivity(name)
            machines[machine_id] = MachineSettings(machine_id, sensitivity.threshold, sensitivity.hold_s)
        entry = self._fleet_state.job_table.get(job)
        shared = self._shared_watches(entry.job, node) if entry else {}
        for machine_id, watch in (shared | self._table.watches.get((job, node), {})).items():
            name = watch.machine
            sensitivity = self._table.sensitivity(name)
            is_closed: dict[str, bool] = {}
            witnesses: set[str] = set()
            released: set[int] = set()
            for record in self._records.latest(name, watch.model):
                if record.released_by and record.ended_at is None:
                    released.update(record.changes)
                if record.kind == "anomaly" and record.ended_at is None and not record.stands and machine_id in shared:
                    witnesses.update(part.node for part in record.parts if part.ended_at is None)
                if record.may_recur(time):
                    is_over = record.verdict is not None and not (
                        record.effect == "pending" and record.awaits_refit(time)
                    )
                    keys = (part.key for part in record.parts if part.node == node)
                    is_closed = dict.fromkeys(keys, is_over) | is_closed
            learning = self._watches.open_period(watch.model, name)
            machines[machine_id] = MachineSettings(
                machine_id,
                sensitivity.threshold,
                sensitivity.hold_s,
                self._table.silenced_until(name, watch.site, time) or 0.0,
                tuple(key for key in is_closed if is_closed[key]),
                learning.period if learning else None,
                bool(witnesses) and node not in witnesses,
                tuple(sorted(released)),
            )
        for gone in self._forgotten(entry.job, node) if entry else ():
            machines[gone.id] = replace(machines.get(gone.id) or MachineSettings(gone.id), forgotten_at=gone.at)
        changed = tuple(machines[each] for each in sorted(machines) if machines[each] != MachineSettings(each))
        thresholds = self.learned_thresholds(entry.job) if entry else {}
        verdicts = self._verdicts.to_send(entry.job.serving.model, node) if entry and entry.job.serving else ()
        return msgspec.msgpack.encode(WatchSettings(changed, thresholds, verdicts))
