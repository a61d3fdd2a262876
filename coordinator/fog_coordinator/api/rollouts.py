"""The coordinator's handlers for requests to start, control and read a rollout.

Canary nodes try the new version first, and *gates* are the checks that it must pass there: on *shadowed* (copied)
requests or, with `policy.labels`, on labelled examples. To *promote* a rollout is to go on to all nodes, which the
job's `roster` lists. A node that has missed a switch is *lagging*. A rollout has *settled* once it has ended, either
way. A refused or repeated request changes nothing.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ControlRollout, ReadRollout, StartRollout
from fog_common.wire.api.rollouts import RolloutPolicy, RolloutStatus
from fog_common.wire.api.states import ENDED_STATES, RUNNING
from fog_coordinator.core import Core
from fog_coordinator.serving.rollout_candidate import check_label_gate, validate_candidate
from fog_coordinator.serving.rollout_controller import node_report
from fog_coordinator.serving.rollout_text import earlier_version_advice, rollout_advice, rollout_line
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.rollout import FORWARD_PHASES, Rollout
from fog_coordinator.state.serving.rollout_faults import FaultGate
from fog_coordinator.state.serving.rollout_gates import gate_results, label_gate_results
from fog_coordinator.state.serving.served import ServingJobState
from fog_learning.job.model_traits import traits_of
from fog_learning.serving.inference.flat_answers import is_anomaly_detector

BASELINE_SLOWDOWN: Final = 20.0
"""The default for the model `baseline`, which takes microseconds, but more for its causes and for each further state."""
KEYS_OF_OTHER_GATES: Final = frozenset({"min_agreement", "min_requests", "max_slowdown", "max_more_errors", "labels"})


def read_rollout(core: Core, now: float, request: ReadRollout) -> RolloutStatus:
    return _rollout_status(core, now, _resolve_serving_job(core, request))


def start_rollout(core: Core, now: float, user: str, request_id: str, request: StartRollout) -> RolloutStatus:
    """Start a rollout or update the one in progress, and return its status. `request_id` identifies a repetition."""
    job = _require_serving_job(core, request.job)
    note = ""
    if not _was_started_by(job, request_id):
        serving = _require_serving_state(job)
        in_use = {serving.active.version}
        if serving.rollout and not serving.rollout.settled:
            in_use.add(serving.rollout.new_version)
        ref, note = core.models.choose_for_serving(request.model, in_use)
        _start_or_update(core, now, user, request_id, job, replace(request, model=ref))
    status = _rollout_status(core, now, job, unchanged=not _was_started_by(job, request_id))
    return replace(status, note=note or UNSET)


def control_rollout(core: Core, now: float, user: str, request_id: str, request: ControlRollout) -> RolloutStatus:
    """Promote, abort or roll back the job's rollout, and return its status."""
    job = _require_serving_job(core, request.job)
    if not core.audit.is_repeat(user, request_id, request.command):  # a late repeat must not act on the next rollout
        _apply_action(core, now, user, job, request.action)
    return _rollout_status(core, now, job)


def _require_serving_state(job: Job) -> ServingJobState:
    if job.serving is None or job.state in ENDED_STATES:
        raise Refused(f"{job.id} is {job.state_words} and serves no version; see `fogctl job status {job.id}`")
    return job.serving


def _require_serving_job(core: Core, name: str) -> Job:
    names = sorted(job.id for job in core.job_table.jobs if job.serves)
    if name not in names:
        problem = config.unknown_name_message(name, names, "serving job") if names else "no job serves a model"
        raise ConfigError(f"job {name!r}: {problem}")
    return core.job_table[name].job


def _resolve_serving_job(core: Core, request: ReadRollout) -> Job:
    """Return the job that the request names, or else the one that serves its model, or else the only serving job."""
    jobs = [_require_serving_job(core, request.job)] if request.job else [job for job in core.live_jobs if job.serves]
    # `pinned_model` is the (name, version) with which the job was submitted.
    jobs_by_model = {job.pinned_model[0]: job for job in jobs if job.pinned_model is not None}
    if request.model in jobs_by_model or (not request.model and len(jobs_by_model) == 1):
        return jobs_by_model[request.model or next(iter(jobs_by_model))]
    if request.job or (jobs_by_model and not request.model):
        raise ConfigError(f"name the model that is served: {' or '.join(sorted(jobs_by_model))}")
    for model, job in jobs_by_model.items():
        if job.id == request.model:
            raise ConfigError(f"{job.id} is a job; name the model that it serves, {model}")
    served_suffix = f" (served: {', '.join(sorted(jobs_by_model))})" if jobs_by_model else ""
    raise ConfigError(
        f"no job serves {request.model or 'a model'}{served_suffix}; "
        f"`fogctl serve {request.model or 'NAME'}` starts one"
    )


def _was_started_by(job: Job, request_id: str) -> bool:
    rollout = _require_serving_state(job).rollout
    return rollout is not None and rollout.request_id == request_id


def _start_or_update(core: Core, now: float, user: str, request_id: str, job: Job, request: StartRollout) -> None:
    """Start a rollout, change the policy of the one in progress, or retry the active version on lagging nodes."""
    serving = _require_serving_state(job)
    version = core.models.resolve(request.model)
    last_rollout = serving.rollout
    if version.name != serving.model:
        raise ConfigError(f"{job.id} serves {serving.model}, not {version.name}")
    if last_rollout and not last_rollout.settled:
        # FORWARD_PHASES are those of a rollout that is under way and is not being rolled back.
        fault_gate = last_rollout.fault_gate
        numbers = last_rollout.new_version, fault_gate.requested_version if fault_gate else 0
        if version.number not in numbers or last_rollout.phase not in FORWARD_PHASES:
            raise Refused(
                f"{rollout_line(serving.model, last_rollout)}; "
                f"wait for its end, or `fogctl rollout {serving.model} --abort`"
            )
        policy = _parse_policy({**msgspec.to_builtins(last_rollout.policy), **request.policy})
        changes_gate = fault_gate is not None and not KEYS_OF_OTHER_GATES.isdisjoint(request.policy)
        if policy != last_rollout.policy or changes_gate:
            if policy.labels:
                check_label_gate(serving)
            with core.rollout_controller.edit_rollout(now, job, f"{user} changes the gates of {version.ref}"):
                # A new attempt number tells the canaries that they must compare the versions in another way.
                if changes_gate or bool(policy.labels) != bool(last_rollout.policy.labels):
                    last_rollout.fault_gate = None
                    last_rollout.attempt += 1
                last_rollout.policy = policy
                if not policy.canary and not (policy.breaking and last_rollout.fault_gate):
                    last_rollout.promote()
        return
    policy = _parse_policy(request.policy)
    if job.state != RUNNING:
        raise Refused(
            f"{job.id} is {job.state_words}, and a rollout needs a job that runs; see `fogctl job status {job.id}`"
        )
    if version.number != serving.active.version:
        validate_candidate(job, version, policy, core.models, core.node_table)
        policy = _with_default_slowdown(policy, serving, version)
        rollout = Rollout(serving.active.version, version.number, policy, now, request_id=request_id)
        # `breaking` always comes without canaries, which is no wish to skip the faults.
        has_default_gate = (policy.canary or policy.breaking) and KEYS_OF_OTHER_GATES.isdisjoint(request.policy)
        if has_default_gate and _may_have_faults(core, job, serving):
            rollout.fault_gate = FaultGate()
        core.rollout_controller.start(now, job, rollout, user)
    elif last_rollout and any(transition.reason for transition in last_rollout.lagging.values()):
        with core.rollout_controller.edit_rollout(
            now, job, f"{user} retries {version.ref} on the nodes that are behind"
        ):
            last_rollout.retry(policy.load_timeout_s)


def _may_have_faults(core: Core, job: Job, serving: ServingJobState) -> bool:
    """Where no node reports alarms, nobody can confirm a fault, and agreement stays the gate."""
    if not (job.source_names and is_anomaly_detector(serving.signature) and serving.entries_can_compare):
        return False
    return any(node.profile.reports_alarms for node in core.node_table.known(job.roster))


def _with_default_slowdown(policy: RolloutPolicy, serving: ServingJobState, version: ModelVersion) -> RolloutPolicy:
    is_baseline = version.card is not None and traits_of(version.card.model.get("name")).learns_machines
    if is_baseline and serving.signature.windows and policy.max_slowdown == RolloutPolicy().max_slowdown:
        return replace(policy, max_slowdown=BASELINE_SLOWDOWN)
    return policy


def _parse_policy(keys: dict[str, Any]) -> RolloutPolicy:
    policy = config.convert(keys, RolloutPolicy)
    # `breaking` allows the new version to have other inputs, outputs or classes.
    if policy.labels and policy.breaking:
        raise ConfigError(
            "--breaking: labels cannot compare versions with different inputs or outputs; leave --gate out"
        )
    if policy.breaking and policy.canary:
        raise ConfigError(
            "--breaking: a canary cannot compare versions with different inputs or outputs; leave --canary out"
        )
    return policy


def _apply_action(core: Core, now: float, user: str, job: Job, action: str) -> None:
    serving = _require_serving_state(job)
    rollout = serving.rollout
    model = serving.model
    if rollout is None:
        raise Refused(f"{job.id} has had no rollout; `fogctl rollout {model}:N` starts one")
    is_rolling_or_rolled_back = rollout.phase not in (*FORWARD_PHASES, "done")
    if action == "promote" and is_rolling_or_rolled_back:
        raise Refused(
            f"{rollout_line(model, rollout)}; "
            f"`fogctl rollout {model}:{rollout.new_version} --canary 0%` repeats it without the gates"
        )
    if action == "abort" and rollout.phase == "done":
        raise Refused(f"{rollout_line(model, rollout)} already; `fogctl rollout {model} --rollback` goes back")
    if (
        action == "rollback"
        and rollout.phase == "rolled_back"
        and rollout.previous_version
        and not rollout.not_rolled_back  # no node is stuck with the new version
    ):
        raise Refused(
            f"{model}:{rollout.new_version} was rolled back already; {earlier_version_advice(model, rollout)}"
        )
    if action == "promote" and rollout.phase in ("exporting", "canary"):
        gates_suffix = "" if rollout.label_gate_passed else " without the gates"
        log_line = f"{user} promotes {model}:{rollout.new_version}{gates_suffix}"
        with core.rollout_controller.edit_rollout(now, job, log_line):
            rollout.promote()
    elif action != "promote" and not is_rolling_or_rolled_back:
        with core.rollout_controller.edit_rollout(now, job):
            rollout.rejected = True  # the version is turned down, as opposed to a node having failed
            # If the rollout was done, these nodes keep the new version until they have loaded the old one.
            rollout.roll_back(
                f"{user} asked for it",
                [node for node in job.roster if not node_report(job, core.node_table.get(node)).crashing],
            )


def _rollout_status(core: Core, now: float, job: Job, unchanged: bool = False) -> RolloutStatus:
    """Return the status of the job's rollout.

    `unchanged` means that the request started no rollout, so the outcome of an earlier one is not reported.
    """
    serving = _require_serving_state(job)
    reports = {
        name: node_report(job, core.node_table.get(name)) for name in (job.roster if job.state == RUNNING else ())
    }
    nodes_per_version = Counter(
        report.state.active_version for report in reports.values() if report.state and report.state.active_version
    )
    rollout = serving.rollout
    model = serving.model
    stable_version = serving.active.version
    lagging = rollout.lagging if rollout else {}
    status = RolloutStatus(
        now=now,
        job=job.id,
        model=model,
        old=stable_version,
        new=stable_version,
        line=f"{job.id} serves {model}:{stable_version}{' already' if unchanged else ', and has had no rollout'}",
        answering=dict(sorted(nodes_per_version.items())),
        # A lagging node's `reason` says why its switch has failed, and is empty if it has not.
        behind={
            node: transition.reason and f"stays with {model}:{transition.fallback}: {transition.reason}"
            for node, transition in lagging.items()
        },
    )
    if rollout is None or (unchanged and rollout.settled):
        return status
    is_halted = job.state != RUNNING and not rollout.settled
    label_gate = rollout.policy.labels
    if label_gate:
        gates = label_gate_results(label_gate, rollout.label_counts, rollout.label_test_level)
    else:
        gates = gate_results(rollout.policy, rollout.shadow_counts)
    return replace(
        status,
        old=rollout.old_version,
        new=rollout.new_version,
        phase=rollout.phase,
        line=rollout_line(model, rollout, rollout.awaited_nodes(reports)),
        advice=f"it continues when {job.id} runs again" if is_halted else rollout_advice(model, rollout),
        started_at=rollout.started_at,
        policy=rollout.policy,
        canaries=tuple(sorted(rollout.transitions)) if rollout.phase == "canary" else (),
        counts=rollout.shadow_counts,
        gates=gates,
        labels=rollout.label_counts if label_gate else UNSET,
        verdict=rollout.label_verdict if label_gate else UNSET,
        labels_needed=rollout.labels_needed if rollout.awaits_labels else UNSET,
        worse_nodes=rollout.worse_nodes if label_gate else UNSET,
        stalled=is_halted or rollout.stalled,
        not_rolled_back=tuple(rollout.not_rolled_back),
    )
