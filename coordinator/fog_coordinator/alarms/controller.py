"""Takes the nodes' reports, raises the alarms that no node can raise, and has people told.

`now` is the coordinator's own time, which drives the timers, and `time` is Unix time, which the records have.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from math import inf
from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.states import OFFLINE, RUNNING
from fog_common.wire.protocol import PROTOCOL
from fog_common.wire.serving.alarms import AlarmReceipt, AlarmReport, Episode, SignedSettings, WatchReport
from fog_common.wire.serving.verdicts import LearningPeriod
from fog_common.wire.text import duration_words, format_list
from fog_coordinator.alarms import machine_table, notifier, records, watch_table
from fog_coordinator.alarms.drift import DriftAlarms
from fog_coordinator.alarms.handovers import Handovers
from fog_coordinator.alarms.machine_states import WATCHED_STATES, Condition, MachineStates
from fog_coordinator.alarms.machine_table import MachineTable, Watch
from fog_coordinator.alarms.node_settings import NodeSettings
from fog_coordinator.alarms.notifier import Notifier
from fog_coordinator.alarms.records import AlarmRecord, AlarmRecords, Witness
from fog_coordinator.alarms.verdicts import Verdicts
from fog_coordinator.alarms.watch_table import MachinePeriod, WatchTable, short_digest
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.effects import Notice, SendToNode, StoredRows
from fog_coordinator.state.jobs.source_reports import sources_on
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.wall_clock import WallClock

SWEEP_S: Final = 2.0
UNREACHABLE_GRACE_S: Final = 30.0
"""An agent that restarts, or a link that is back within this time, wakes nobody."""
ORPHAN_GRACE_S: Final = 20.0
"""How long a node's alarm may go on against its machine's state. A node that has lost its disk never ends it."""
ASK_EVERY_S: Final = 10.0
PRUNE_EVERY_S: Final = 3600.0
"""This is also how long a clock that is wrong at the start has to be set right before records expire by it."""
BROKER: Final = "the fleet's broker"
OUTDATED_NODES: Final = "the nodes that wait for an upgrade"
"""They share one alarm, so that an upgrade of the coordinator sends one message."""


class AlarmController:
    def __init__(self, nonce: str, fleet_state: FleetState, tables: StoredRows, wall_clock: WallClock) -> None:
        self._effects = effects = fleet_state.effects
        self._nodes, self._jobs = fleet_state.node_table, fleet_state.job_table
        self._models, self._wall_clock = fleet_state.models, wall_clock
        self.records = AlarmRecords(tables[records.TABLE].values(), effects)
        self.table = MachineTable(tables[machine_table.TABLE].values(), effects)
        self.notifier = Notifier(nonce, tables[notifier.TABLE].values(), effects)
        self.states = MachineStates(self.table, self._nodes, self._jobs)
        self.verdicts = Verdicts(self.records)
        self.drift = DriftAlarms(fleet_state, self.records)
        self.watches = WatchTable(tables[watch_table.TABLE].values(), effects)
        self.settings = NodeSettings(fleet_state, self.table, self.records, self.verdicts, self.watches)
        self._handovers = Handovers(fleet_state, self.table, self.states)
        self.conditions: dict[Watch, Condition] = {}
        """As of the last sweep."""
        self._suspected_since: dict[tuple[str, str, str], float] = {}
        """By kind, machine and model, what becomes an alarm if it lasts."""
        self._orphaned_since: dict[int, float] = {}
        self._alarmed_at: dict[tuple[str, str], float] = {}
        """By machine and model, when each alarm that goes on was last confirmed by a report."""
        self._asked: dict[str, int] = {}
        self._next_sweep_at = self._next_ask_at = 0.0
        self._next_prune_at: float | None = None

    def unix_time(self, now: float) -> float:
        return max(0.0, self._wall_clock.unix_time(now))

    def on_report(self, now: float, report: AlarmReport) -> None:
        """Store a report and confirm it. The caller has verified the sender."""
        node = self._nodes.get(report.node)
        if node is None or node.exclusion_reason or not node.profile.reports_alarms:
            return
        time = self.unix_time(now)
        self.states.on_report(now, node, report)
        workers = {each.job: each for each in report.workers if (each.job, node.node) in self.states.reports}
        for worker in workers.values():
            self.settings.remember_returned(time, node.node, worker)
            self.verdicts.on_receipts(now, node.node, worker.verdicts)
            self._begin_periods(time, node.node, worker)
            for other in self._nodes.known(sorted(self._handovers.on_report(time, node, worker))):
                if other.online and other.profile.reports_alarms:
                    self._send(other, AlarmReceipt(0, time))
        if report.episodes:
            watches = self.table.watches_on(node.node)
            sources = {*(node.profile.sources or ()), *(watch.id.source for watch in watches)}
            unmissed = {(watch.id, "unwatched") for watch in watches if self.table.is_forgotten(watch)}
            for episode in report.episodes:
                if episode.machine.source in sources and (episode.machine, episode.kind) not in unmissed:
                    machine = episode.machine.full_name(node.node, node.profile.site)
                    period = self._period_of(machine, episode)
                    witness = self._witness(node, episode, self._alarmed_at.get((machine, episode.model), time))
                    self.records.add_episode(node.node, node.profile.site, episode, time, period, witness)
            self._announce(time)
            self.notifier.send_due(now)
        settings: list[SignedSettings] = []
        for worker in workers.values():
            is_full = any(each.handovers for each in settings)
            handovers = () if is_full else self._handovers.take_due(now, node, worker)
            if handovers or not self.settings.are_applied(time, node.node, worker):
                settings.append(replace(self.settings.signed(time, node.node, worker), handovers=handovers))
        self._send(node, AlarmReceipt(report.number, time, tuple(settings)))

    def on_timer(self, now: float) -> None:
        if now >= self._next_sweep_at:
            self.sweep(now)
        if now >= self._next_ask_at:
            self.ask_nodes(now, is_repetition=True)
        if self._next_prune_at is None or now >= self._next_prune_at:
            if self._next_prune_at is not None:
                self.records.prune(self.unix_time(now))
                self.table.prune(self.unix_time(now))
            self._next_prune_at = now + PRUNE_EVERY_S
        self.notifier.send_due(now)

    def sweep(self, now: float) -> dict[Watch, Condition]:
        """Bring the alarms up to date, and return the condition of each machine."""
        self._next_sweep_at = now + SWEEP_S
        conditions = self.conditions = self.states.update_watches(now)
        by_machine: dict[tuple[str, str], set[str]] = {}
        for watch, condition in conditions.items():
            report = self.states.reports.get((watch.job, watch.node))
            is_behind = report is not None and report.has_more and condition.state in WATCHED_STATES
            by_machine.setdefault((watch.machine, watch.model), set()).add("unknown" if is_behind else condition.state)
        ongoing = ((each.machine, each.model) for each in self.records.ongoing())
        time, earlier = self.unix_time(now), self._alarmed_at
        self._alarmed_at = {
            key: time if "alarm" in by_machine.get(key, ()) else earlier.get(key, time) for key in ongoing
        }
        self.drift.sweep(now, time)
        self._raise_alarms(now, conditions, by_machine)
        self._end_alarms(now, by_machine, {watch.node for watch, each in conditions.items() if each.state == "unknown"})
        self._announce(time)
        self._announce_ends(time, by_machine)
        return conditions

    def ask_nodes(self, now: float, is_repetition: bool = False) -> None:
        """Ask for the reports that are missing, and for those whose receipt has new settings to bring."""
        self._next_ask_at = now + ASK_EVERY_S
        time = self.unix_time(now)
        due = {}
        ongoing = {(each.machine, each.model) for each in self.records.ongoing()}
        # A restore loses the records of alarms that still stand, and the nodes repeat those when they are asked.
        unrecorded = {
            watch.node
            for watch, condition in self.conditions.items()
            if condition.state == "alarm" and (watch.machine, watch.model) not in ongoing
        }
        for job, name in dict.fromkeys((*self.table.watches, *self._sharing_nodes())):
            node = self._nodes.get(name)
            if (
                node
                and node.online
                and node.profile.reports_alarms
                and (worker := node.workers.get(job))
                and (worker.sources or worker.role_states)
            ):
                report = self.states.fresh_report(now, job, node)
                if report is None or name in unrecorded or not self.settings.are_applied(time, name, report.worker):
                    due[name] = node
        self._asked = {name: self._asked.get(name, 0) * is_repetition + 1 for name in due if self.states.is_connected}
        for name, count in self._asked.items():
            if count & (count - 1) == 0:  # less and less often, since its link may be metered
                self._send(due[name], AlarmReceipt(0, time))

    def _sharing_nodes(self) -> Iterator[tuple[str, str]]:
        """Yield each job with each node that has a role for its shared machines."""
        return ((job.id, name) for job in self._jobs.placed_jobs if job.serving for name in job.serving.machines.roles)

    def _begin_periods(self, time: float, node: str, worker: WatchReport) -> None:
        """A machine of a watch begins to learn when the model first sees it."""
        known = self.table.watches.get((worker.job, node), {})
        for report in worker.machines:
            if report.state in WATCHED_STATES and (each := known.get(report.machine)):
                watch = self.watches.running(each.model)
                if watch and watch.job == each.job and each.machine not in self.watches.periods.get(each.model, ()):
                    # With the same key after a restore, the node goes on with what it has of the period.
                    key = f"p{short_digest(each.model, each.machine, self._jobs[each.job].job.submitted_at)}"
                    period = LearningPeriod(key, time, time + watch.learning_s, is_first=True)
                    self.watches.save(MachinePeriod(model=each.model, machine=each.machine, period=period))
                    self.watches.progress(each.model).version = 0  # the served version may have finished it

    def _period_of(self, machine: str, episode: Episode) -> MachinePeriod | None:
        """After a restore, a version that the registry lacks may have finished a period that seems to go on."""
        model = episode.model
        period = self.watches.periods.get(model, {}).get(machine) if self.watches.running(model) else None
        if (
            period is None
            or self._models.get(model, episode.version)
            or self._models.was_removed(model, episode.version)
        ):
            return period
        entry = self._jobs.serving_entry(model)
        active = entry.job.serving.active if entry and entry.job.serving else None
        baselines = active.export.signature.baselines if active and active.version == episode.version else None
        return (
            period
            if baselines and all(each.finished_period != period.period.key for each in baselines.machines)
            else None
        )

    def _witness(self, node: Node, episode: Episode, alarmed_at: float) -> Witness | None:
        entry = self._jobs.serving_entry(episode.model)
        machine = self.states.shared_machine(entry.job.id, node.profile.site, episode.machine) if entry else None
        return None if machine is None else Witness(machine.node == node.node, alarmed_at)

    def _send(self, node: Node, receipt: AlarmReceipt) -> None:
        self._effects.emit(SendToNode(node.node, node.profile.site, receipt))

    # -- what nothing watches --------------------------------------------------------------

    def _suspicions(self, time: float, conditions: Mapping[Watch, Condition]) -> Iterator[tuple[AlarmRecord, float]]:
        """Yield the alarms that the present state calls for, each with the time that it must last first."""
        unknown = defaultdict[tuple[str, str, str], list[str]](list)
        for watch, condition in conditions.items():
            node = self._nodes.get(watch.node)
            if condition.grace_s < inf:
                alarm = AlarmRecord(
                    kind="unwatched", machine=watch.machine, node=watch.node, site=watch.site, started_at=time
                )
                alarm.model, alarm.reason = watch.model, condition.reason
                yield alarm, condition.grace_s
            elif not self.states.is_connected:
                unknown[BROKER, "", ""].append(watch.machine)
            elif node and node.needs_upgrade:
                unknown[OUTDATED_NODES, "", ""].append(watch.machine)
            elif node and node.state == OFFLINE:
                unknown[watch.node, watch.node, watch.site].append(watch.machine)
        for node in self._missed_nodes() if self.states.is_connected else ():
            unknown.setdefault((node.node, node.node, node.profile.site), [])
        for (subject, name, site), machines in unknown.items():
            alarm = AlarmRecord(kind="unreachable", machine=subject, node=name, site=site, started_at=time)
            alarm.reason = f"nothing is known of {format_list(sorted(set(machines)), 3)}"
            if not machines:
                alarm.reason = "no machine depends on it now; if it is to stay away, drain it"
            elif subject == OUTDATED_NODES:
                alarm.reason += "; the nodes go on watching, and their alarms arrive after their upgrade"
            yield alarm, UNREACHABLE_GRACE_S

    def _missed_nodes(self) -> list[Node]:
        """Return the offline nodes that have watched or stood by, wherever their machines are now."""
        names = {name for kind, name, _ in self._suspected_since if kind == "unreachable"}
        names.update(watch.node for watch in self.table.all_watches() if not self.table.is_forgotten(watch))
        names.update(name for _, name in self._sharing_nodes())
        nodes = self._nodes.known(sorted(names))
        return [node for node in nodes if node.state == OFFLINE and self._is_away(node)]

    def _is_away(self, node: Node) -> bool:
        """Whether a running model lacks the node, and nobody has taken it out on purpose."""
        if node.online or node.drain or node.revoked:
            return False
        return any(job.state == RUNNING and sources_on(job, node) for job in self._jobs.placed_jobs)

    def _raise_alarms(
        self, now: float, conditions: Mapping[Watch, Condition], states: Mapping[tuple[str, str], set[str]]
    ) -> None:
        time = self.unix_time(now)
        ongoing = {(each.kind, each.machine, each.model) for each in self.records.ongoing()}
        earlier, self._suspected_since = self._suspected_since, {}
        for alarm, grace_s in self._suspicions(time, conditions):
            key = (alarm.kind, alarm.machine, alarm.model)
            if key in ongoing or not WATCHED_STATES.isdisjoint(states.get(key[1:], ())):
                continue
            since = self._suspected_since[key] = earlier.get(key, now)
            if now >= since + grace_s:
                alarm.started_at = self.unix_time(since)
                self.records.begin(alarm, time)

    def _end_alarms(self, now: float, states: Mapping[tuple[str, str], set[str]], unknown_nodes: set[str]) -> None:
        earlier, self._orphaned_since = self._orphaned_since, {}
        for record in (each for each in self.records.ongoing() if not each.drift):
            its_states = states.get((record.machine, record.model), set())
            if (record.kind, record.machine) == ("unreachable", OUTDATED_NODES):
                nodes = self._nodes.known(unknown_nodes)
                is_over = all(node.protocol == PROTOCOL or node.state == OFFLINE for node in nodes)
            elif record.kind == "unreachable":
                node = self._nodes.get(record.node)
                is_away = record.node in unknown_nodes or (node is not None and self._is_away(node))
                is_back = not is_away or record.node in self._nodes.needing_upgrade
                is_over = is_back if record.node else self.states.is_connected
            elif record.kind == "unwatched":
                is_over = not its_states or not WATCHED_STATES.isdisjoint(its_states)
            elif record.stands and not record.released_by:  # it needs the model's word that the machine is back
                is_over = its_states <= {"normal", "unlearned", "withheld"}
            else:
                is_over = its_states <= {"normal", "unlearned", "watched", "withheld"}
            if not is_over:
                continue
            since = self._orphaned_since[record.number] = earlier.get(record.number, now)
            awaits_node = any(part.key and part.ended_at is None for part in record.parts)
            if now >= since + ORPHAN_GRACE_S * awaits_node:
                if record.is_from_model and its_states <= {"withheld"}:
                    record.reason = "it was still going on when the reports ended"
                self.records.end(record, self.unix_time(since))

    # -- messages --------------------------------------------------------------------------

    def _is_silenced(self, record: AlarmRecord, time: float) -> bool:
        machines = [record.machine]
        if record.kind == "unreachable":
            machines = [watch.machine for watch in self.table.watches_on(record.node)] or machines
        return all(self.table.silenced_until(machine, record.site, time) for machine in machines)

    def _announce(self, time: float) -> None:
        """An alarm that outlasts a silence is announced when that ends."""
        for record in [each for each in self.records.recent.values() if each.due_message in ("alarm", "worse")]:
            watch = self.watches.by_model.get(record.model)
            if record.is_answered or (record.provisional and not (watch and watch.notify_provisional)):
                continue
            was_silenced = all(self._is_silenced(record, at or time) for at in (record.started_at, record.ended_at))
            if was_silenced or self._is_silenced(record, time):
                if not record.silenced:
                    record.silenced = True
                    self.records.save(record)
                continue
            is_worse, is_over = record.due_message == "worse", not record.may_recur(time)
            name = "Provisional alarm" if record.provisional else "Alarm"
            is_slow = record.kind == "slow"
            title = f"{name} {record.number}{' is worse' * is_worse}{' (slow)' * is_slow}: {record.machine}"
            text = f"{record.text}.{f' It ended after {_duration(record)}.' if is_over else ''}"
            self.notifier.add(
                Notice("slow" if is_slow else "alarm", title, text, time if is_worse else record.started_at)
            )
            record.due_message, record.silenced = "" if is_over else "end", False
            self.records.save(record)

    def _announce_ends(self, time: float, states: Mapping[tuple[str, str], set[str]]) -> None:
        """An alarm has ended once no recurrence can join it, not even one that its node has yet to report."""
        for record in list(self.records.recent.values()):
            if record.ended_at is None or (record.may_recur(time) and record.verdict is None):
                continue
            if record.due_message and "unknown" in states.get((record.machine, record.model), ()):
                continue
            if record.due_message in ("end", "worse") and record.kind != "slow" and not self._is_silenced(record, time):
                title = f"Alarm {record.number} has ended: {record.machine}"
                self.notifier.add(Notice("end", title, f"For {_duration(record)}: {record.text}.", record.ended_at))
            if record.due_message:
                record.due_message = ""
                self.records.save(record)
            del self.records.recent[record.number]


def _duration(record: AlarmRecord) -> str:
    return duration_words((record.ended_at or record.started_at) - record.started_at)
