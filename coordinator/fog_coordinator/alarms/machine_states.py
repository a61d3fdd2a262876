"""Works out which machines should be watched, and the state of each. Only a fresh report makes one normal."""

from __future__ import annotations

from collections import Counter
from math import inf
from typing import Final, NamedTuple

from fog_common.wire.api.alarms import MachineState
from fog_common.wire.api.states import CANCELLED, FAILED, FINISHED, PAUSED, RUNNING
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.serving.alarms import (
    METERED_REPORT_EVERY_S,
    REPORT_EVERY_S,
    SILENT_GRACE_S,
    AlarmReport,
    MachineId,
    MachineReport,
    WatchReport,
    connecting_grace_s,
)
from fog_common.wire.serving.source_problems import is_healthy, state_text
from fog_common.wire.serving.sources import MAX_MACHINES, MAX_PROBLEM_CHARS
from fog_common.wire.text import printable
from fog_coordinator.alarms.consent import missing_consent
from fog_coordinator.alarms.machine_table import MachineTable, Watch
from fog_coordinator.placement.node_selection import matching_nodes
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobTable
from fog_coordinator.state.jobs.source_reports import MAX_REPORT_AGE_S, role_states, sources_on
from fog_coordinator.state.jobs.worker_reports import READY, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.serving.machines import MachineKey, SharedMachine

RESTART_GRACE_S: Final = 60.0
LOADING_GRACE_S: Final = 900.0
WATCHED_STATES: Final = frozenset(("alarm", "unsettled", "unlearned", "partial", "watched", "normal", "withheld"))

_REASONS: Final[dict[str, str]] = {
    "unwatched": "its source gives the model nothing",
    "unsettled": "its answers waver between normal and alarm",
    "unlearned": "the model has not learned it, and judges it by the fleet's baseline; record it and train again",
    "partial": "it is partly watched, until its long window has filled",
    "starting": "the model waits for its first input",
    "watched": "the model runs, but has not lately said whether it is good",
}


class Condition(NamedTuple):
    state: MachineState
    reason: str = ""
    grace_s: float = inf
    """After this long, the coordinator itself raises the alarm that the machine is not watched."""
    score: float | None = None
    answered_at: float | None = None


class ReceivedReport(NamedTuple):
    at: float
    worker: WatchReport
    machines: dict[MachineId, MachineReport]
    has_more: bool


class MachineStates:
    def __init__(self, table: MachineTable, nodes: NodeTable, jobs: JobTable) -> None:
        self._table = table
        self._nodes = nodes
        self._jobs = jobs
        self.reports: dict[tuple[str, str], ReceivedReport] = {}
        """By job and node."""
        self.is_connected = False

    def job(self, name: str) -> Job | None:
        entry = self._jobs.get(name)
        return entry.job if entry is not None and entry.job.source_names else None

    def on_report(self, now: float, node: Node, report: AlarmReport) -> None:
        """A node is believed only about the sources that it reads for a job."""
        for worker in report.workers:
            job = self.job(worker.job)
            if job is None or job.state in (PAUSED, FINISHED, CANCELLED) or not job.involves(node.node):
                continue
            sources = sources_on(job, node)
            machines = {each.machine: each for each in worker.machines if each.machine.source in sources}
            self.reports[job.id, node.node] = ReceivedReport(now, worker, machines, report.has_more)
            known = dict(self._table.watches.get((job.id, node.node), {}))
            counts = Counter(watch.id.source for watch in known.values() if not self._table.is_forgotten(watch))
            for machine in machines:
                if machine not in known and counts[machine.source] < 2 * MAX_MACHINES:
                    counts[machine.source] += 1
                    self._add_watch(job, node, machine)
            # A source stands for its machines only until they have names.
            wholes = {MachineId(machine.source, name) for machine in machines for name in ("", machine.name)}
            for unnamed in wholes - machines.keys():
                if unnamed in known:
                    self._table.remove_watch(known[unnamed])

    def update_watches(self, now: float) -> dict[Watch, Condition]:
        """Follow the jobs, and return the condition of each machine."""
        running = [job for job in self._jobs.source_jobs if job.state == RUNNING]
        for job in running:
            self._follow_moves(job)
            for node in self._wanted_nodes(job):
                known = {machine.source for machine in self._table.watches.get((job.id, node.node), ())}
                for source in sorted(sources_on(job, node).keys() - known):
                    if not self._is_shared(job, node, source):
                        self._add_watch(job, node, MachineId(source))
        conditions = {watch: self._condition(now, watch) for watch in self._table.all_watches()}
        watched = {
            (watch.model, watch.machine) for watch, each in conditions.items() if each and each.state in WATCHED_STATES
        }
        kept = {}
        for watch, condition in conditions.items():
            if condition is None:
                self._table.remove_watch(watch)
            elif (condition.state == "unknown" or condition.grace_s < inf) and (watch.model, watch.machine) in watched:
                continue  # another node or job has it now
            elif condition.state in WATCHED_STATES:
                self._table.remember(watch)
                kept[watch] = condition
            elif not self._table.is_forgotten(watch):
                kept[watch] = condition
        self.reports = {key: report for key, report in self.reports.items() if self._is_needed(*key)}
        return self._once_each(kept)

    def shared_machine(self, job: str, site: str, machine: MachineId) -> SharedMachine | None:
        serving = found.serving if (found := self.job(job)) else None
        return serving.machines.by_key.get(MachineKey(site, machine.source, machine.name)) if serving else None

    def standby_nodes(self, watch: Watch) -> tuple[str, ...]:
        """Return the other nodes that could watch the machine now."""
        job, machine = self.job(watch.job), self.shared_machine(watch.job, watch.site, watch.id)
        if job is None or machine is None:
            return ()
        return tuple(
            node.node
            for node in self._nodes.known(sorted(machine.roles.keys() - {watch.node}))
            if role_states(job, node).get(watch.id.source, {}).get(watch.id.name, "down") != "down" and not node.leaving
        )

    def _is_needed(self, job: str, node: str) -> bool:
        """Whether a node's report matters. Of one that stands by, it tells which settings it has."""
        serving = found.serving if (found := self.job(job)) and found.state == RUNNING else None
        return (job, node) in self._table.watches or (serving is not None and node in serving.machines.roles)

    def _loss_grace_s(self, watch: Watch, job: Job) -> float:
        """Another member that names machines on this source may be about to go on with it."""
        others = self._nodes.known({*job.roster} - {watch.node})
        namers = (node for node in others if watch.id.source in (node.profile.named_sources or ()))
        return RESTART_GRACE_S if watch.id.name and any(node.profile.site == watch.site for node in namers) else 0.0

    def _follow_moves(self, job: Job) -> None:
        """Give each shared machine a row on its own node, and none on those that stand by."""
        assert job.serving is not None
        placement = job.serving.machines
        if not placement.machines:
            return
        present = set[MachineKey]()
        for watch in [watch for watch in self._table.all_watches() if watch.job == job.id]:
            if machine := self.shared_machine(job.id, watch.site, watch.id):
                present.update([machine.key] * (watch.node == machine.node))
                if watch.node != machine.node and machine.roles.get(watch.node) != "watch":
                    self._table.remove_watch(watch)
            elif (
                not watch.id.name
                and (node := self._nodes.get(watch.node))
                and self._is_shared(job, node, watch.id.source)
            ):
                self._table.remove_watch(watch)
        for key, machine in placement.by_key.items():
            if key not in present and (node := self._nodes.get(machine.node)) and key.source in sources_on(job, node):
                self._add_watch(job, node, MachineId(key.source, key.name))

    def _is_shared(self, job: Job, node: Node, source: str) -> bool:
        """Whether other rows stand for the source: those of the placed machines, or of a member that reads the same."""
        if job.involves(node.node):
            return job.serving is not None and bool(job.serving.machines.roles.get(node.node, {}).get(source))
        named = (node.profile.named_sources or {}).get(source)
        return named is not None and any(
            (member.profile.site, (member.profile.named_sources or {}).get(source)) == (node.profile.site, named)
            for member in self._nodes.known(job.roster)
        )

    def _once_each(self, conditions: dict[Watch, Condition]) -> dict[Watch, Condition]:
        """A machine that is moving is shown with its new node, unless only the old one watches it."""
        best: dict[object, tuple[tuple[bool, bool], Watch]] = {}
        for watch, condition in conditions.items():
            machine = self.shared_machine(watch.job, watch.site, watch.id)
            key = watch if machine is None else (watch.job, watch.site, watch.id)
            rank = (condition.state in WATCHED_STATES, machine is not None and machine.node == watch.node)
            if key not in best or rank > best[key][0]:
                best[key] = (rank, watch)
        return {watch: conditions[watch] for _, watch in best.values()}

    def fresh_report(self, now: float, job: str, node: Node) -> ReceivedReport | None:
        report, worker = self.reports.get((job, node.node)), node.workers.get(job)
        if report is None or worker is None or report.worker.incarnation != worker.incarnation:
            return None
        interval_s = METERED_REPORT_EVERY_S if node.has_metered_link else REPORT_EVERY_S
        return report if now < report.at + interval_s + 60 else None

    def _wanted_nodes(self, job: Job) -> list[Node]:
        """Return the job's members, and the nodes that it wants but that cannot join, such as for lack of memory."""
        selection, members = self._jobs[job.id].file.nodes, set(job.roster)
        others = (
            node for node in self._nodes if node.online and not node.exclusion_reason and node.node not in members
        )
        wanted = matching_nodes(selection, others) if selection.count is None else ()
        return [*self._nodes.known(job.roster), *wanted]

    def _add_watch(self, job: Job, node: Node, machine: MachineId) -> None:
        if job.serving is not None:
            kind, site = sources_on(job, node)[machine.source], node.profile.site
            self._table.put_watch(Watch(job.id, job.serving.model, node.node, site, machine, kind))

    def _condition(self, now: float, watch: Watch) -> Condition | None:
        """Return None if somebody has stopped the model."""
        job, node = self.job(watch.job), self._nodes.get(watch.node)
        if job is None or job.state in (PAUSED, FINISHED, CANCELLED):
            return None
        if job.state == FAILED:
            return Condition("unwatched", f"the job {job.id} has failed", 0.0)
        if node is None or node.revoked:
            return Condition("unwatched", f"{watch.node} has left the fleet", self._loss_grace_s(watch, job))
        if watch.id.source not in (node.profile.sources or ()):
            remedy = "add it under `sources` in its agent.yaml"
            return Condition(
                "unwatched", f"{node.node} has no source {watch.id.source}; {remedy}", self._loss_grace_s(watch, job)
            )
        if node.drain and not (job.serving and node.node in job.serving.machines.handing_over):
            return Condition("unwatched", f"{node.node} is drained", 0.0)
        if node.needs_upgrade:
            return Condition("unknown", f"{node.node} {node.upgrade_advice}")
        if not (node.online and self.is_connected) or node.awaits_heartbeat:
            return Condition("unknown", f"{node.node} cannot be reached")
        if node.profile.site != watch.site:
            return None  # it is added again with its new name
        worker = worker_of(job, node)
        if worker is not None and worker.phase == "starting" and not worker.problems:
            return Condition("starting", f"{node.node} is loading the model", LOADING_GRACE_S)
        if worker is None or worker.phase != READY or worker.age_s > MAX_REPORT_AGE_S:
            reason = f"the model does not run on {node.node}; `fogctl job status {job.id}` says why"
            return Condition("unwatched", reason, LOADING_GRACE_S if worker and worker.fetching else RESTART_GRACE_S)
        if node.profile.reports_alarms:
            return self._reported_condition(now, watch, job, node)
        return _condition_of_source(watch, job, node, worker)

    def _reported_condition(self, now: float, watch: Watch, job: Job, node: Node) -> Condition:
        if (report := self.fresh_report(now, job.id, node)) is None:
            return Condition("unknown", f"{node.node} has not reported on it", RESTART_GRACE_S)
        if (machine := report.machines.get(watch.id)) is None:
            return Condition("unwatched", f"{node.node} gets nothing from it", _connecting_grace_s(watch, job))
        reason = printable(machine.reason, MAX_PROBLEM_CHARS) or _REASONS.get(machine.state, "")
        return Condition(machine.state, reason, score=machine.score, answered_at=machine.answered_at)


def _condition_of_source(watch: Watch, job: Job, node: Node, worker: WorkerState) -> Condition:
    """Judge by the heartbeat alone, since the node reports no alarms."""
    source = next((source for source in worker.sources or () if source.name == watch.id.source), None)
    if source is None or source.state == "connecting":
        return Condition("starting", _REASONS["starting"], _connecting_grace_s(watch, job))
    if not is_healthy(source):
        return Condition("unwatched", printable(f"its source {state_text(source)}", MAX_PROBLEM_CHARS), SILENT_GRACE_S)
    if reason := missing_consent(job, node):
        return Condition("withheld", f"its node {reason}")
    return Condition("watched", _REASONS["watched"])


def _connecting_grace_s(watch: Watch, job: Job) -> float:
    return connecting_grace_s(watch.kind, job.serving.signature if job.serving else None)
