"""Refits a served `baseline` on the nodes that have news, and rolls the new version out.

A model has one refit at a time. It is found again by its job's token, and what is due follows from the stored verdicts
and periods, so there is no further state to lose.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from msgspec.structs import replace

from fog_common.errors import FogError
from fog_common.files.store import load_file
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.rollouts import RolloutPolicy
from fog_common.wire.api.states import ENDED_STATES, FINISHED
from fog_common.wire.serving.verdicts import Teaching, alarm_of
from fog_common.wire.text import format_list, printable
from fog_coordinator.alarms.machine_states import WATCHED_STATES
from fog_coordinator.alarms.verdict_state import PassedOver
from fog_coordinator.alarms.watch_table import MachinePeriod, RefitFailure, is_refit_job, refit_token
from fog_coordinator.api import job_commands, job_status
from fog_coordinator.api.automatic_jobs import awaits_first_reports, check_may_submit, submit_once
from fog_coordinator.core import Core
from fog_coordinator.placement.eligible import can_train
from fog_coordinator.serving.rollout_candidate import validate_candidate
from fog_coordinator.serving.rollout_splice import baselines_in
from fog_coordinator.serving.rollout_text import rollout_line
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.watching import lost_version
from fog_learning.models.baseline import FleetBaselines
from fog_learning.models.photo_baseline import PhotoBaselines

QUIET_S, MAX_GATHERING_S = 2.0, 20.0
"""Verdicts share a refit if they are this close together, but none waits longer than the second."""
MIN_GAP_S, MAX_GAP_S = 5.0, 12 * 3600.0
MIN_GAP_ROWS: Final = 20
"""A learning period is refitted whenever its time has doubled, within these bounds."""
SAVE_S: Final = 2.0
"""A node has stored a whole period so long after its end."""
TIMEOUT_S: Final = 3600.0
FIRST_RETRY_S, MAX_RETRY_S = 10.0, 3600.0


class Refits:
    """One step for the model that a running job serves."""

    def __init__(self, core: Core, now: float, job: Job) -> None:
        assert job.serving is not None
        self._core, self._now, self._job, self._serving = core, now, job, job.serving
        self._time, self._model = core.alarms.unix_time(now), job.serving.model
        self._verdicts, self._table = core.alarms.verdicts, core.alarms.watches
        self._progress = self._table.progress(self._model)
        self._is_lost = lost_version.is_lost(core, job.serving)

    def step(self) -> str:
        """Return what is under way, if anything."""
        core, serving = self._core, self._serving
        baselines = serving.signature.baselines
        if not (baselines and baselines.machines):
            for record, _ in list(self._verdicts.waiting(self._model, "stored")):
                self._verdicts.step(record, PassedOver("unteachable"))
            return ""
        version = lost_version.parent_version(core, serving)
        if self._progress.version != version.number and not self._is_lost:
            self._follow_version(version)
            self._progress.version = version.number
        if serving.rollout is not None and not serving.rollout.settled:
            return rollout_line(self._model, serving.rollout)
        refits = [job for job in core.job_table.jobs if job.name == self._model and is_refit_job(job.token)]
        latest = max(refits, key=lambda job: job.order, default=None)
        if latest is not None and latest.token != self._progress.finished_token:
            try:
                if line := self._advance(latest, version):
                    return line
            except FogError as error:
                self._note_failure(latest.roster, str(error))
            self._progress.finished_token = latest.token
        return self._start_if_due(version, refits)

    # -- what a version says ---------------------------------------------------------------

    def _read(self, version: ModelVersion) -> FleetBaselines | PhotoBaselines:
        try:
            return baselines_in(version, load_file(self._core.files.store, version.source))
        except OSError as error:
            raise FogError(f"the coordinator cannot read {version.ref}: {error.strerror}") from None

    def _periods_in(self, baselines: FleetBaselines | PhotoBaselines) -> list[tuple[MachinePeriod, Teaching]]:
        by_key = {each.teaching.period: each.teaching for each in baselines.machines}
        periods = self._table.periods.get(self._model, {}).values()
        return [(each, by_key[each.period.key]) for each in periods if each.period.key in by_key]

    def _follow_version(self, version: ModelVersion) -> None:
        baselines, records = self._read(version), self._core.alarms.records
        outcomes = {each.key: each for machine in baselines.machines for each in machine.teaching.outcomes}
        lost_version.restore_verdicts(records, self._model, outcomes.values())
        self._verdicts.follow_version(self._model, version.number, bool(version.parent), outcomes)
        for period, teaching in self._periods_in(baselines):
            held_by, ends = tuple(map(alarm_of, teaching.held_by)), teaching.is_complete and period.ended_at is None
            if not ends and (teaching.count, held_by, teaching.lasting) == (
                period.count,
                period.held_by,
                period.lasting,
            ):
                continue
            period.count, period.held_by, period.lasting = teaching.count, held_by, teaching.lasting
            period.ended_at = self._time if ends else period.ended_at
            self._table.save(period)
            records.follow_period(period, version.number, teaching.review if ends else ())
        self._core.alarms.ask_nodes(self._now)

    # -- a refit under way -----------------------------------------------------------------

    def _advance(self, job: Job, served: ModelVersion) -> str:
        """Return what it waits for, or '' once it needs nothing more. Raises FogError if it has failed."""
        core, rollout = self._core, self._serving.rollout
        if job.state not in ENDED_STATES:
            return self._await(job)
        if job.state != FINISHED:
            if all(can_train(core.node_table.get(node)) for node in job.roster):
                raise FogError(f"job {job.id}: {job.reason or job.state}")
            return ""
        version = core.models.get(self._model, job.registered_as)
        if version is None or version.number == served.number:
            self._finish(
                job, job.roster if version is None else [job.roster[slot] for slot in self._read(version).slots]
            )
        elif rollout is not None and rollout.request_id == job.token:
            if not rollout.rejected:
                raise FogError(rollout_line(self._model, rollout))
            self._finish(job, job.roster, was_rolled_back=True)
        elif version.parent == served.ref and not version.set_aside:
            return self._roll_out(job, version, served)
        elif version.number > served.number:
            core.models.set_aside(self._model, version.number, version.set_aside or "another version came first")
        return ""

    def _await(self, job: Job) -> str:
        """A node that is away must not hold up the verdicts of the others."""
        are_there = [can_train(self._core.node_table.get(node)) for node in job.roster]
        line = f"job {job.id} refits {self._model}: {job_status.summary(self._core, self._now, job).line}"
        if self._is_starting():
            return line
        if self._now > job.submitted_at + TIMEOUT_S:
            self._core.cancel(self._now, job)
            raise FogError(f"it took longer than an hour; {line}")
        if job.roster and not (any(are_there) if job.is_in_progress else all(are_there)):
            self._core.cancel(self._now, job)
        return line

    def _roll_out(self, job: Job, version: ModelVersion, served: ModelVersion) -> str:
        """The nodes have tested each change already, so it needs no further gate."""
        core, baselines, policy = self._core, self._read(version), RolloutPolicy(canary=0.0)
        is_same = replace(baselines, slots=()) == replace(self._read(served), slots=())
        if is_same and not (version.tags or self._is_lost):
            core.models.remove(self._model, version.number)
            self._finish(job, [job.roster[slot] for slot in baselines.slots])
            return ""
        validate_candidate(self._job, version, policy, core.models, core.node_table)
        for period, teaching in self._periods_in(baselines):
            if teaching.is_complete and period.ended_at is None:
                period.final_version = version.number
                self._table.save(period)
        last = self._serving.rollout
        needs_it = {*job.roster, *(last.lagging.keys() - last.spared if last else ())}
        others = core.node_table.known(sorted({*self._job.roster} - needs_it))
        rollout = Rollout(self._serving.active.version, version.number, policy, self._now, request_id=job.token)
        rollout.spared = tuple(node.node for node in others if node.has_metered_link)
        core.rollout_controller.start(self._now, self._job, rollout, job.user)
        return rollout_line(self._model, rollout)

    def _finish(self, job: Job, nodes: Collection[str], was_rolled_back: bool = False) -> None:
        """What these nodes had when the job began is not asked for again."""
        for record, state in list(self._verdicts.waiting(self._model, "stored")):
            if record.node in nodes and state.stored_at <= job.submitted_at:
                self._verdicts.step(record, PassedOver("rolled_back" if was_rolled_back else "no_evidence"))
        lost_version.note_refit(self._serving, job)
        began_at = self._core.alarms.unix_time(job.submitted_at)
        for node, period in self._open_periods() if job.spec["retrain"]["old_rows"] else ():
            if node in nodes and period.refitted_at < began_at:
                period.refitted_at = began_at
                self._table.save(period)
        self._progress.failures = {node: each for node, each in self._progress.failures.items() if node not in nodes}
        self._note_failure([node for node in job.roster if node not in nodes], f"it has dropped out of job {job.id}")

    def _note_failure(self, nodes: Collection[str], text: str) -> None:
        failures = self._progress.failures
        for node in nodes:
            failures[node] = RefitFailure(
                self._now, failures[node].count + 1 if node in failures else 0, printable(text, 1000)
            )

    # -- what is due -----------------------------------------------------------------------

    def _is_starting(self) -> bool:
        """Nothing is known of the nodes yet."""
        return not self._core.alarms.states.is_connected or awaits_first_reports(self._core, self._now)

    def _open_periods(self) -> list[tuple[str, MachinePeriod]]:
        """Return those that are being recorded, each with its node."""
        alarms = self._core.alarms
        return [
            (watch.node, period)
            for watch, condition in (alarms.conditions.items() if self._table.running(self._model) else ())
            if watch.job == self._job.id and condition.state in WATCHED_STATES
            if (period := self._table.open_period(self._model, watch.machine))
            if (report := alarms.states.reports.get((watch.job, watch.node))) and not report.worker.learning_problem
        ]

    def _is_due(self, each: MachinePeriod) -> bool:
        windows = self._serving.signature.windows
        since, ends_at = each.period.since, each.period.until + SAVE_S
        last = max(each.refitted_at, since)
        if last >= ends_at:  # its node has too little of it yet
            return self._time >= last + min(max(MIN_GAP_S, last - ends_at), MAX_GAP_S)
        gap_s = min(max(MIN_GAP_S, MIN_GAP_ROWS * windows.period if windows else 0.0, last - since), MAX_GAP_S)
        return self._time >= (last + gap_s if last + 1.5 * gap_s < ends_at else ends_at)

    def _start_if_due(self, served: ModelVersion, earlier_jobs: Collection[Job]) -> str:
        stored = [(record, state.stored_at) for record, state in self._verdicts.waiting(self._model, "stored")]
        periods = self._open_periods()
        news = {record.node for record, _ in stored} | {node for node, each in periods if self._is_due(each)}
        news |= (restored := lost_version.due_nodes(self._core, self._job, news))
        newest = {record.node: at for record, at in sorted(stored, key=lambda pair: pair[1])}
        if not (nodes := self._choose_nodes(news, newest)) or self._is_starting():
            return ""
        # Of two nodes' changes to one machine only one would count, so a node that has handed one over refits alone.
        watched = {(each.machine, each.node) for each in self._core.alarms.conditions if each.job == self._job.id}
        earlier = {record.node for record, _ in stored if (record.machine, record.node) not in watched} & nodes
        if earlier and not restored:
            nodes, periods = {min(earlier)}, []
        times = [at for record, at in stored if record.node in nodes]
        if times and self._now < min(max(times) + QUIET_S, min(times) + MAX_GATHERING_S):
            return ""
        follows_periods = any(node in nodes and self._is_due(each) for node, each in periods)
        if follows_periods and nodes.isdisjoint(self._progress.failures):  # the fleet's baseline comes from all of them
            nodes |= {
                node for node, _ in periods if can_train(self._core.node_table.get(node))
            } - self._progress.failures.keys()
        numbers = [str(record.number) for record, _ in stored if record.node in nodes]
        reasons = ["what a restore has lost"] * bool(restored) + ["its learning period"] * follows_periods
        reasons += [f"the verdicts on alarm {format_list(numbers)}"] * bool(numbers)
        follows_periods |= bool(restored)
        try:
            self._submit(_refit_spec(served, sorted(nodes), follows_periods, " and ".join(reasons)), earlier_jobs)
        except FogError as error:
            self._note_failure(nodes, str(error))
        return ""

    def _choose_nodes(self, news: set[str], stored_at: Mapping[str, float]) -> set[str]:
        """After a failure each node is tried alone, so that one bad node holds back no other."""
        failures = self._progress.failures
        nodes = {node for node in news if can_train(self._core.node_table.get(node))}
        waited = (
            node
            for node in sorted(nodes & failures.keys(), key=lambda node: failures[node].at)
            if stored_at.get(node, 0.0) > failures[node].at
            or self._now >= failures[node].at + min(FIRST_RETRY_S * 2 ** min(failures[node].count, 20), MAX_RETRY_S)
        )
        return nodes - failures.keys() or {*[*waited][:1]}

    def _submit(self, spec: dict[str, Any], earlier_jobs: Collection[Job]) -> None:
        core, watch = self._core, self._table.running(self._model)
        user = watch.user if watch else self._job.user
        check_may_submit(core, user)
        for job in earlier_jobs:  # they would push the users' own out of the list
            if job.id not in core.ending_jobs:
                job_commands.remove(core, self._now, job, job.digest)
        token = refit_token(self._model, self._now)
        submit_once(core, self._now, user, token, spec)
        core.audit.record_change(self._now, user, token, "model.refit", f"{self._model} {spec['retrain']['reason']}")


def _refit_spec(parent: ModelVersion, nodes: list[str], follows_periods: bool, reason: str) -> dict[str, Any]:
    assert parent.card is not None and parent.card.inputs is not None
    data = {"name": parent.data or parent.name, **parent.data_keys}
    if (windows := parent.card.inputs.windows) and not data.get("windows"):  # it was pushed
        data["windows"] = {"length": windows.length}
    return {
        "name": parent.name,
        "method": {"name": "fedavg"},
        "model": parent.card.model,
        "data": data,
        "nodes": {"select": {"names": nodes}},
        "retrain": {"model": parent.ref, "old_rows": 0.5 * follows_periods, "reason": reason},
    }
