"""Drives rollouts, which switch a serving job to another model version. Does no I/O.

The decisions are made by the state machine `Rollout`. This module feeds it the latest reports of the job's nodes
(`job.roster`), writes its decisions to the journal and publishes them to the nodes. That happens in sweeps, the
coordinator's periodic passes, and never on a heartbeat. Each such update of a rollout is a step. The interval between
two steps grows with the job's number of nodes, so that the average cost stays constant.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import starmap
from typing import Final

from msgspec.structs import replace

from fog_common.errors import FogError
from fog_common.telemetry.inference_counters import REQUESTS_COUNTER
from fog_common.wire.api.states import OFFLINE, RUNNING
from fog_common.wire.text import format_list
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement.eligible import NOT_SEEN_YET, absence_refusal
from fog_coordinator.registry.set_aside import mark_rollback, mark_switch
from fog_coordinator.serving.batch_memory import corrected_memory, fit_to_node, with_more_machines
from fog_coordinator.serving.rollout_candidate import validate_candidate
from fog_coordinator.serving.rollout_holding import FaultKeeper
from fog_coordinator.serving.rollout_text import rollout_line
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import (
    failed_on_helpers,
    failed_versions,
    fetched_on_chain,
    serving_state,
)
from fog_coordinator.state.jobs.worker_reports import REFUSED, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import merge_problems, truncate_text
from fog_coordinator.state.serving.rollout import FORWARD_PHASES, MAX_CRASHES, NodeReport, Rollout
from fog_coordinator.state.serving.served import ServingJobState

NODES_PER_S: Final = 1000
"""The number of a job's nodes whose reports are read per second."""
MEMORY_CHECK_INTERVAL_S: Final = 10.0
"""The minimum time between two checks of the memory that the workers have measured."""
STALE_REPORT_S: Final = 30.0
"""A worker's report of this age or older is ignored."""


class RolloutController:
    """Steps the rollouts of all serving jobs, and corrects the memory that their nodes reserve for them.

    A rollout goes through these phases:

    - exporting: waits until the new version has an ONNX export, and validates it. A failure rolls back.
    - canary: a few nodes run the new version in the shadow of the old one, until the gates (thresholds on agreement,
      latency, errors or accuracy) decide or an operator does. The policy may skip this phase.
    - loading: nodes load the new version beside the old one. Those without room for both only fetch it.
    - switching: the new version takes over on those nodes.
    - done, or rolling_back and then rolled_back: the rollout has settled. It is stepped further only while some nodes
      lag behind the stable version, the one that the job should now serve.

    These invariants hold:

    - A job has one rollout at a time, and sweeps step it only while the job is running.
    - Changes go through `edit_rollout`, which journals and publishes them. A new phase raises the job's view.
    - A sweep leaves a job alone while a node may hold a newer placement table of it than the journal does.
    - The rollout is stored with its job, so it continues after a coordinator restart. The controller itself holds only
      timings and request counts, and downtime does not count as elapsed time.
    """

    faults: FaultKeeper
    """The core sets it, once it has read the alarms."""

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self._last_steps: dict[str, tuple[float, dict[str, float]]] = {}
        """For each job, the time of its last step and each node's request count at that time."""
        self._next_memory_check_at = 0.0

    def sweep(self, now: float) -> None:
        """Step the rollouts that are due. Call this at every sweep while the broker is connected."""
        fleet_state = self._fleet_state
        last_steps, self._last_steps = self._last_steps, {}
        if now >= self._next_memory_check_at:
            self._next_memory_check_at = now + max(MEMORY_CHECK_INTERVAL_S, len(fleet_state.node_table) / NODES_PER_S)
            for job in fleet_state.job_table.jobs:
                self._correct_memory(now, job)
        for job in fleet_state.job_table.jobs:
            rollout = job.rollout if job.state == RUNNING else None
            if (
                rollout is None
                or (rollout.settled and not rollout.lagging)
                or fleet_state.desired_state.may_have_newer_table(job)
            ):
                continue
            self._last_steps[job.id] = last_steps.get(job.id, (now, {}))
            stepped_at, requests = self._last_steps[job.id]
            interval_s = len(job.roster) / NODES_PER_S
            if job.id not in last_steps or now - stepped_at >= interval_s:
                # The elapsed time is capped, so that a pause of the coordinator does not count.
                elapsed_s = min(now - stepped_at, interval_s + 2 * fleet_state.rules.sweep_s)
                self._step(now, job, elapsed_s, requests)

    def _correct_memory(self, now: float, job: Job) -> None:
        fleet_state = self._fleet_state
        changed = []
        if job.serving is None or job.state != RUNNING or fleet_state.desired_state.may_have_newer_table(job):
            return
        for node in fleet_state.node_table.known(each.node for each in job.assignments):
            state = serving_state(job, node)
            memory = with_more_machines(job, node)
            if memory is None and state and state.memory:
                memory = corrected_memory(job, node, state.memory)
            if memory is not None:
                job.serving.memory[node.node] = memory
                changed.append(f"{job.serving_bytes(node.node) / 1e6:.0f} MB on {node.node}")
        if changed:
            fleet_state.raise_view(now, job, f"by what its workers have measured, the job keeps {format_list(changed)}")

    def start(self, now: float, job: Job, rollout: Rollout, user: str) -> None:
        """Begin a rollout in a job whose previous rollout has ended."""
        assert job.serving is not None
        if (last_rollout := job.serving.rollout) is not None:
            rollout.follow(last_rollout)
        if rollout.fault_gate:
            rollout.waive(self.faults.verdicts.waived_faults(job.serving.model))
        job.serving.rollout = rollout
        self._fleet_state.raise_view(now, job, f"{user} rolls out {job.serving.model}:{rollout.new_version}")
        self._step(now, job, 0.0, {})

    @contextmanager
    def edit_rollout(self, now: float, job: Job, line: str = "") -> Iterator[Rollout]:
        """Yield the job's rollout, then journal, log and publish whatever the `with` block changed.

        `line` is an extra line for the job's log, for a change that a user asked for. The rollout's
        `transitions` are the nodes that take part in it, and its `lagging` nodes those that have missed a switch.
        A transition's `fallback` is the version that its node comes from.
        """
        serving, rollout = _serving_and_rollout(job)
        fleet_state = self._fleet_state
        old_phase, old_attempt, had_passed = rollout.phase, rollout.attempt, rollout.label_gate_passed
        old_tests = rollout.label_tests
        awaited_decision = rollout.awaits_fault_decision or rollout.awaits_room
        old_stable_version = rollout.stable_version
        old_transitions = set(rollout.transitions)
        old_lagging = {node: transition.reason for node, transition in rollout.lagging.items()}
        yield rollout
        lines = [line] if line else []
        lagging_changes = [
            node
            for node, reason in old_lagging.items()
            if node not in rollout.lagging or rollout.lagging[node].reason != reason
        ]
        changed_nodes = [*old_transitions.symmetric_difference(rollout.transitions), *lagging_changes]
        lines += merge_problems(
            (node, f"stays with {serving.model}:{transition.fallback}: {transition.reason}")
            for node in lagging_changes
            if (transition := rollout.lagging.get(node)) is not None and transition.reason
        )[:3]
        if old_phase == "canary" and rollout.phase == "canary" and old_transitions != rollout.transitions.keys():
            lines.append(
                f"canaries of {serving.model}:{rollout.new_version}: "
                f"{format_list(sorted(rollout.transitions)) or 'none'}"
            )
        if rollout.label_tests != old_tests and rollout.awaits_labels:
            lines.append(rollout_line(serving.model, rollout))  # this also journals what the test has spent
        if (rollout.awaits_fault_decision or rollout.awaits_room) and not awaited_decision:
            lines.append(rollout_line(serving.model, rollout))
        for text in lines:
            fleet_state.log(now, job, text)
        serving.sync_with_rollout()
        if rollout.attempt != old_attempt:
            changed_nodes += self._fit_versions(job, job.roster)
        for node in changed_nodes:
            fleet_state.desired_state.reserve_memory(job, node)
        if rollout.stable_version != old_stable_version:
            # Send every node the new view, so that a coordinator with an outdated journal can be detected.
            fleet_state.desired_state.forget_tables(job)
            if fleet_state.may_mark_versions(job):
                mark_switch(fleet_state.models, serving.model, old_stable_version, rollout.stable_version)
        goes_back = rollout.phase in ("rolling_back", "rolled_back") and old_phase in (*FORWARD_PHASES, "done")
        if goes_back and fleet_state.may_mark_versions(job):
            mark_rollback(fleet_state.models, serving.model, rollout)
        if (rollout.phase, rollout.attempt, rollout.label_gate_passed) != (old_phase, old_attempt, had_passed):
            fleet_state.raise_view(now, job, rollout_line(serving.model, rollout))
        elif lines or changed_nodes:
            fleet_state.write_job(job)
            for node in changed_nodes:
                fleet_state.desired_state.mark_changed(node)  # send the node anew what it should run

    def _step(self, now: float, job: Job, elapsed_s: float, requests: dict[str, float]) -> None:
        fleet_state = self._fleet_state
        with self.edit_rollout(now, job) as rollout:
            if rollout.phase == "exporting":
                self._check_export(job)
            elif rollout.phase == "canary" and (roomier := self._fit_versions(job, rollout.swapping_nodes)):
                fleet_state.raise_view(now, job, f"the job has reserved memory anew on {format_list(roomier)}")
            nodes = filter(job.assignment_index.on_node, rollout.lagging) if rollout.settled else job.roster
            reports = {
                name: node_report(
                    job, fleet_state.node_table.get(name), requests.get(name), fleet_state.node_table.listening_since
                )
                for name in nodes
            }
            self._last_steps[job.id] = now, {name: report.requests for name, report in reports.items()}
            serving, _ = _serving_and_rollout(job)
            tests_faults = rollout.fault_gate is not None and rollout.phase == "canary"
            faults = self.faults.verdicts.faults(serving.model) if tests_faults else None
            # The step returns the nodes whose workers hang. Marking a worker's incarnation as stale
            # restarts it.
            for name in rollout.step(now, elapsed_s, reports, faults):
                if (worker := worker_of(job, fleet_state.node_table.get(name))) is not None:
                    job.stale_incarnations[name] = worker.incarnation
                    fleet_state.desired_state.mark_changed(name, force=True)
            if tests_faults:
                self.faults.hold_back(now, serving, rollout, fleet_state.may_mark_versions(job))

    def _check_export(self, job: Job) -> None:
        """End the exporting phase once the export exists, or roll back if the version is refused."""
        serving, rollout = _serving_and_rollout(job)
        models = self._fleet_state.models
        try:
            served = validate_candidate(
                job,
                models.resolve(f"{serving.model}:{rollout.new_version}"),
                rollout.policy,
                models,
                self._fleet_state.node_table,
            )
        except FogError as error:
            rollout.roll_back(truncate_text(str(error)))
            return
        if served is not None:
            serving.other_versions[served.version] = served
            rollout.on_exported()
            self._fit_versions(job, job.roster)

    def _fit_versions(self, job: Job, names: Iterable[str]) -> list[str]:
        """Decide which of these nodes swap in place, if they need two versions. Return those whose record changes."""
        serving, _ = _serving_and_rollout(job)
        fleet_state = self._fleet_state
        training_jobs = [job for job in fleet_state.job_table.placed_jobs if not job.serves]
        changed = []
        for node in fleet_state.node_table.known(filter(job.assignment_index.on_node, names)):
            recorded = job.node_memory(node.node)
            if job.can_swap() and len(serving.held_versions(node.node)) > 1:
                memory = fit_to_node(job, node, recorded, _spare_bytes(node, training_jobs))
                if memory != recorded:
                    serving.memory[node.node] = memory
                    changed.append(node.node)
        return changed


def _spare_bytes(node: Node, training_jobs: Sequence[Job]) -> int | None:
    """Return the node's free memory less what these jobs need there, which no reservation covers."""
    if (free_bytes := node.free_bytes) is None:
        return None
    needs = {job.id: job.memory_on(node.node) for job in training_jobs}
    free_bytes -= sum(starmap(node.unused_reserved_bytes, needs.items()))
    if node.profile.memory_bytes:
        free_bytes = min(free_bytes, node.profile.memory_bytes - node.serving_bytes - sum(needs.values()))
    return max(0, free_bytes)


def node_report(
    job: Job, node: Node | None, previous_requests: float | None = None, listening_since: float = 0.0
) -> NodeReport:
    """Summarise what a rollout needs to know about one node.

    A node that has not reported since the coordinator started counts as available, and one that refuses the job does
    not. `previous_requests` is the node's request count at the last step, and `listening_since` is when the coordinator
    began to receive heartbeats.
    """
    if node is None:
        return NodeReport(available=False)
    worker = worker_of(job, node)
    state = serving_state(job, node)
    crashing = node.node in job.worker_crashes and job.worker_crashes[node.node].count >= MAX_CRASHES
    # The absence refusal says why a node can take no work: it is offline, is draining, or has not been seen yet.
    available = absence_refusal(node) in (None, NOT_SEEN_YET) and (worker is None or worker.phase != REFUSED)
    available &= not node.profile.has_read_only_disk  # it can fetch no version, and must not hold the others up
    swaps = job.node_memory(node.node).swaps_in_place and job.can_swap()
    report = partial(NodeReport, available, reports_alarms=node.profile.reports_alarms, swaps_in_place=swaps)
    if worker is None or state is None or job.serving is None or job.is_stale(node.node, worker.incarnation):
        # Lost means that the node fell silent without shutting down properly, while the coordinator was listening.
        lost = node.state == OFFLINE and not node.stopped and node.silent_since > listening_since
        return report(crashing=crashing, lost_at=node.silent_since if lost else None, site=node.profile.site)
    if worker.age_s >= STALE_REPORT_S:
        return report(silent=True)
    # A version also counts as failed if the helpers, which compute later parts of a split model, cannot load it.
    state = replace(state, failed_versions=failed_on_helpers(job, node, state) | failed_versions(job, node))
    state = replace(state, stored_standby=fetched_on_chain(job, node) or state.stored_standby)
    requests = worker.counters.get(REQUESTS_COUNTER, 0.0)
    recent_requests = 0.0 if previous_requests is None else max(0.0, requests - previous_requests)
    return report(state, recent_requests, requests, crashing=crashing)


def _serving_and_rollout(job: Job) -> tuple[ServingJobState, Rollout]:
    assert job.serving is not None and job.serving.rollout is not None
    return job.serving, job.serving.rollout
