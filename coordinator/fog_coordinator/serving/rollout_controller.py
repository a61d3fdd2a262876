"""Drives rollouts: gives each the newest reports of its nodes, journals what it decides, and has the nodes told. Pure.

Sweeps do this, and heartbeats nothing. The time between two steps grows with the job's nodes, so that the mean cost does not.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from fog_common.errors import FogError
from fog_common.telemetry.inference_counters import REQUESTS
from fog_common.wire.api.states import RUNNING
from fog_common.wire.text import listed
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement.eligible import UNHEARD, absent
from fog_coordinator.serving.batch_memory import corrected
from fog_coordinator.serving.rollout_candidate import checked_candidate
from fog_coordinator.serving.rollout_text import rollout_line
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import failed_behind, failed_versions, serving_state
from fog_coordinator.state.jobs.worker_reports import REFUSED, worker_of
from fog_coordinator.state.nodes.node import STOPPED, Node
from fog_coordinator.state.problem_texts import cut, merged
from fog_coordinator.state.serving.rollout import CRASHES, NodeReport, Rollout
from fog_coordinator.state.serving.served import Serving

NODES_PER_S: Final = 1000
"""Nodes of a job whose reports are read in a second."""
MEASURE_S: Final = 10.0
"""Time between two looks at the memory that the workers have measured."""
SILENT_S: Final = 30.0
"""Age from which a worker's last report says nothing of the present."""


class Director:
    """Steps the rollouts of all serving jobs, and corrects the memory that their nodes keep for them."""

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self._last: dict[str, tuple[float, dict[str, float]]] = {}
        """Job -> (time of its last step, node -> its requests then)."""
        self._measure_at = 0.0

    def sweep(self, now: float) -> None:
        """Call at every sweep while the bus is connected."""
        last, self._last, fleet_state = self._last, {}, self._fleet_state
        if now >= self._measure_at:
            self._measure_at = now + max(MEASURE_S, len(fleet_state.registry) / NODES_PER_S)
            for job in fleet_state.book.jobs:
                self._correct_memory(now, job)
        for job in fleet_state.book.jobs:
            rollout = job.serving.rollout if job.serving is not None and job.state == RUNNING else None
            if rollout is None or (rollout.settled and not rollout.behind) or fleet_state.desk.is_behind(job):
                continue
            at, requests = self._last[job.id] = last.get(job.id, (now, {}))
            pause_s = len(job.roster) / NODES_PER_S
            if job.id not in last or now - at >= pause_s:  # the time for which the coordinator stood still does not count
                self._step(now, job, min(now - at, pause_s + 2 * fleet_state.rules.sweep_s), requests)

    def _correct_memory(self, now: float, job: Job) -> None:
        fleet_state, changed = self._fleet_state, []
        if job.serving is None or job.state != RUNNING or fleet_state.desk.is_behind(job):
            return
        for node in filter(None, map(fleet_state.registry.get, job.roster)):
            if (state := serving_state(job, node)) and state.memory and (memory := corrected(job, node, state.memory)):
                job.serving.memory[node.node] = memory
                changed.append(f"{job.serving_bytes(node.node) / 1e6:.0f} MB on {node.node}")
        if changed:
            fleet_state.raise_view(now, job, f"by the memory that its workers have measured, the job keeps {listed(changed)}")

    def start(self, now: float, job: Job, rollout: Rollout, user: str) -> None:
        """Begin a rollout in a job whose last one has ended."""
        assert job.serving is not None
        if (last := job.serving.rollout) is not None:
            rollout.attempt, rollout.behind, rollout.previous = last.attempt + 1, last.behind, last.way_back
        job.serving.rollout = rollout
        self._fleet_state.raise_view(now, job, f"{user} rolls out {job.serving.model}:{rollout.new}")
        self._step(now, job, 0.0, {})

    @contextmanager
    def changing(self, now: float, job: Job, line: str = "") -> Iterator[Rollout]:
        """The job's rollout; what the block changes is journalled, logged and told. line: for the log, if a person has asked."""
        (serving, rollout), fleet_state = _of(job), self._fleet_state
        stage, stable = (rollout.phase, rollout.attempt, rollout.passed), rollout.stable
        trials, behind = set(rollout.trials), {node: trial.why for node, trial in rollout.behind.items()}
        yield rollout
        lines = [line] if line else []
        late = [node for node, why in behind.items() if node not in rollout.behind or rollout.behind[node].why != why]
        moved = [*trials.symmetric_difference(rollout.trials), *late]
        stuck = [(node, trial) for node in late if (trial := rollout.behind.get(node)) is not None and trial.why]
        lines += merged((node, f"stays with {serving.model}:{trial.fallback}: {trial.why}") for node, trial in stuck)[:3]
        if stage[0] == rollout.phase == "canary" and trials != rollout.trials.keys():
            lines.append(f"canaries of {serving.model}:{rollout.new}: {listed(sorted(rollout.trials)) or 'none'}")
        for text in lines:
            fleet_state.log(now, job, text)
        serving.follow()
        if rollout.stable != stable:  # every node's table gets the new view, by which an older journal is found out
            fleet_state.desk.forget_tables(job)
        if (rollout.phase, rollout.attempt, rollout.passed) != stage:
            fleet_state.raise_view(now, job, rollout_line(serving.model, rollout))
        elif lines or moved:
            fleet_state.write(job)
            for node in moved:
                fleet_state.desk.changed(node)

    def _step(self, now: float, job: Job, elapsed_s: float, requests: dict[str, float]) -> None:
        fleet_state = self._fleet_state
        with self.changing(now, job) as rollout:
            if rollout.phase == "exporting":
                self._take_export(job)
            nodes = filter(job.seating.on, rollout.behind) if rollout.settled else job.roster
            reports = {
                name: node_report(job, fleet_state.registry.get(name), requests.get(name), fleet_state.registry.listening_since) for name in nodes
            }
            self._last[job.id] = now, {name: report.requests for name, report in reports.items()}
            for name in rollout.step(now, elapsed_s, reports):
                if (worker := worker_of(job, fleet_state.registry.get(name))) is not None:
                    job.stale[name] = worker.incarnation
                    fleet_state.desk.changed(name, renew=True)

    def _take_export(self, job: Job) -> None:
        (serving, rollout), models = _of(job), self._fleet_state.models
        try:
            served = checked_candidate(job, models.resolve(f"{serving.model}:{rollout.new}"), rollout.policy, models, self._fleet_state.registry)
        except FogError as error:
            rollout.go_back(cut(str(error)))
            return
        if served is not None:
            serving.others[served.version] = served
            rollout.exported()


def node_report(job: Job, node: Node | None, requests_before: float | None = None, listening_since: float = 0.0) -> NodeReport:
    """A node that has not been heard since the coordinator's start counts as there; one that refuses the job does not."""
    if node is None:
        return NodeReport(there=False)
    worker, state = worker_of(job, node), serving_state(job, node)
    crashing = node.node in job.ends and job.ends[node.node].times >= CRASHES
    there = absent(node) in (None, UNHEARD) and (worker is None or worker.phase != REFUSED)
    if worker is None or state is None or job.serving is None or job.is_stale(node.node, worker.incarnation):
        lost = not (there or node.online or node.why == STOPPED) and node.heard_at > listening_since
        return NodeReport(there, crashing=crashing, lost_at=node.heard_at if lost else None, site=node.profile.site)
    if worker.age_s >= SILENT_S:
        return NodeReport(there, silent=True)
    state = replace(state, failed=failed_behind(job, node, state) | failed_versions(job, node))
    requests = worker.counters.get(REQUESTS, 0.0)
    return NodeReport(there, state, 0.0 if requests_before is None else max(0.0, requests - requests_before), requests, crashing=crashing)


def _of(job: Job) -> tuple[Serving, Rollout]:
    assert job.serving is not None and job.serving.rollout is not None
    return job.serving, job.serving.rollout
