"""The verbs of rollouts. Pure. A request that is refused, or that comes again, changes nothing."""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.requests import ReadRollout, StartRollout, SteerRollout
from fog_common.wire.api.rollouts import RolloutPolicy, RolloutStatus
from fog_common.wire.api.states import ENDED, RUNNING
from fog_coordinator.core import Core
from fog_coordinator.serving.rollout_candidate import check_label_gate, checked_candidate
from fog_coordinator.serving.rollout_controller import node_report
from fog_coordinator.serving.rollout_text import further_back, rollout_advice, rollout_line
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.rollout import FORWARD, Rollout
from fog_coordinator.state.serving.rollout_gates import gate_results, label_results
from fog_coordinator.state.serving.served import Serving


def read_rollout(core: Core, now: float, question: ReadRollout) -> RolloutStatus:
    return _status(core, now, _chosen(core, question))


def start_rollout(core: Core, now: float, user: str, id: str, question: StartRollout) -> RolloutStatus:
    """id: of the request."""
    job = _named(core, question.job)
    if not _began(job, id):
        _start(core, now, user, id, job, question)
    return _status(core, now, job, unchanged=not _began(job, id))


def steer_rollout(core: Core, now: float, user: str, id: str, question: SteerRollout) -> RolloutStatus:
    job = _named(core, question.job)
    if not core.audit.is_done(user, id, question.verb):  # a late repeat must not meet the next rollout
        _steer(core, now, user, job, question.action)
    return _status(core, now, job)


def _serving(job: Job) -> Serving:
    if job.serving is None or job.state in ENDED:
        raise Refused(f"{job.id} is {job.state.replace('_', ' ')} and serves no version; see `fogctl job status {job.id}`")
    return job.serving


def _named(core: Core, name: str) -> Job:
    names = sorted(job.id for job in core.book.jobs if job.serves)
    if name not in names:
        raise ConfigError(f"job {name!r}: {config.suggest(name, names, 'serving job') if names else 'no job serves a model'}")
    return core.book[name].job


def _chosen(core: Core, question: ReadRollout) -> Job:
    """The job that is named, or that serves the model, or the only one."""
    jobs = [_named(core, question.job)] if question.job else [entry.job for entry in core.book.live if entry.job.serves]
    served = {job.pinned[0]: job for job in jobs if job.pinned is not None}
    if question.model in served or (not question.model and len(served) == 1):
        return served[question.model or next(iter(served))]
    if question.job or (served and not question.model):
        raise ConfigError(f"name the model that is served: {' or '.join(sorted(served))}")
    others = f" (served: {', '.join(sorted(served))})" if served else ""
    raise ConfigError(f"no job serves {question.model or 'a model'}{others}; `fogctl serve {question.model or 'NAME'}` starts one")


def _began(job: Job, id: str) -> bool:
    return (rollout := _serving(job).rollout) is not None and rollout.request == id


def _start(core: Core, now: float, user: str, id: str, job: Job, question: StartRollout) -> None:
    serving = _serving(job)
    version, last = core.models.resolve(question.model), serving.rollout
    if version.name != serving.model:
        raise ConfigError(f"{job.id} serves {serving.model}, not {version.name}")
    if last is not None and not last.settled:
        if last.new != version.number or last.phase not in FORWARD:
            raise Refused(f"{rollout_line(serving.model, last)}; wait for its end, or `fogctl rollout {serving.model} --abort`")
        if (policy := _policy({**msgspec.to_builtins(last.policy), **question.policy})) != last.policy:
            if policy.labels:
                check_label_gate(serving)
            with core.director.changing(now, job, f"{user} changes the gates of {version.ref}"):
                last.attempt += bool(policy.labels) != bool(last.policy.labels)  # the canaries are told
                last.policy = policy
                if not policy.canary:
                    last.promote()
        return
    policy = _policy(question.policy)
    if job.state != RUNNING:
        raise Refused(f"{job.id} is {job.state.replace('_', ' ')}, and a rollout needs a job that runs; see `fogctl job status {job.id}`")
    if version.number != serving.active.version:
        checked_candidate(job, version, policy, core.models, core.registry)
        core.director.start(now, job, Rollout(serving.active.version, version.number, policy, now, request=id), user)
    elif last is not None and any(trial.why for trial in last.behind.values()):
        with core.director.changing(now, job, f"{user} retries {version.ref} on the nodes that are behind"):
            last.retry(policy.load_timeout_s)


def _policy(keys: dict[str, Any]) -> RolloutPolicy:
    policy = config.convert(keys, RolloutPolicy)
    if policy.labels and policy.breaking:
        raise ConfigError("--breaking: labels cannot compare versions with different inputs or outputs; leave --gate out")
    if policy.breaking and policy.canary:
        raise ConfigError("--breaking: a canary cannot compare versions with different inputs or outputs; leave --canary out")
    return policy


def _steer(core: Core, now: float, user: str, job: Job, action: str) -> None:
    serving = _serving(job)
    rollout, model = serving.rollout, serving.model
    if rollout is None:
        raise Refused(f"{job.id} has had no rollout; `fogctl rollout {model}:N` starts one")
    gone_back = rollout.phase not in (*FORWARD, "done")
    if action == "promote" and gone_back:
        raise Refused(f"{rollout_line(model, rollout)}; `fogctl rollout {model}:{rollout.new} --canary 0%` repeats it without the gates")
    if action == "abort" and rollout.phase == "done":
        raise Refused(f"{rollout_line(model, rollout)} already; `fogctl rollout {model} --rollback` goes back")
    if action == "rollback" and rollout.phase == "rolled_back" and rollout.previous and not rollout.not_rolled_back:
        raise Refused(f"{model}:{rollout.new} was rolled back already; {further_back(model, rollout)}")
    if action == "promote" and rollout.phase in ("exporting", "canary"):
        with core.director.changing(now, job, f"{user} promotes {model}:{rollout.new}{'' if rollout.passed else ' without the gates'}"):
            rollout.promote()
    elif action != "promote" and not gone_back:
        with core.director.changing(now, job):
            rollout.rejected = True
            rollout.go_back(f"{user} asked for it", [node for node in job.roster if not node_report(job, core.registry.get(node)).crashing])


def _status(core: Core, now: float, job: Job, unchanged: bool = False) -> RolloutStatus:
    """unchanged: no rollout was begun, so that the end of the last one is not the answer."""
    serving = _serving(job)
    reports = {name: node_report(job, core.registry.get(name)) for name in (job.roster if job.state == RUNNING else ())}
    answering = Counter(report.state.answering for report in reports.values() if report.state is not None and report.state.answering)
    rollout, model, stable = serving.rollout, serving.model, serving.active.version
    behind = rollout.behind if rollout is not None else {}
    status = RolloutStatus(
        now=now,
        job=job.id,
        model=model,
        old=stable,
        new=stable,
        line=f"{job.id} serves {model}:{stable}{' already' if unchanged else ', and has had no rollout'}",
        answering=dict(sorted(answering.items())),
        behind={node: trial.why and f"stays with {model}:{trial.fallback}: {trial.why}" for node, trial in behind.items()},
    )
    if rollout is None or (unchanged and rollout.settled):
        return status
    halted = job.state != RUNNING and not rollout.settled
    return replace(
        status,
        old=rollout.old,
        new=rollout.new,
        phase=rollout.phase,
        line=rollout_line(model, rollout, rollout.awaited(reports)),
        advice=f"it continues when {job.id} runs again" if halted else rollout_advice(model, rollout),
        started_at=rollout.started_at,
        policy=rollout.policy,
        canaries=tuple(sorted(rollout.trials)) if rollout.phase == "canary" else (),
        counts=rollout.counts,
        gates=label_results(gate, rollout.labels) if (gate := rollout.policy.labels) else gate_results(rollout.policy, rollout.counts),
        labels=rollout.labels if gate else UNSET,
        stalled=halted or rollout.stalled,
        not_rolled_back=tuple(rollout.not_rolled_back),
    )
