"""The reply to `job result`: the metrics, card and digest of a job's final model, or of a round that it kept. Pure."""

from __future__ import annotations

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import JobResult
from fog_common.wire.api.states import ENDED, FINISHED
from fog_coordinator.api import job_status
from fog_coordinator.api.primary_metrics import best_round
from fog_coordinator.api.serving_status import serving_shown
from fog_coordinator.core import Core
from fog_coordinator.registry.model_card import card
from fog_coordinator.state.jobs.job import Job
from fog_learning.core.source_contributions import without_parts


def job_result(core: Core, now: float, job: Job, wanted: str) -> JobResult:
    if (served := serving_shown(core, job)) is not None:
        raise Refused(f"{job.id} is a serving job and has no result; `fogctl model pull {served.model}:{served.version}` fetches its model")
    has_model = job.state in ENDED and (job.digest or job.own_digests)  # a job that was cancelled, or failed at its end, may have one
    if job.state != FINISHED and not has_model:
        raise Refused(f"{job.id} is {job.state.replace('_', ' ')} and has no result{': ' + job.why if job.why else ''}")
    history, round_ = core.book[job.id].history, _kept_round(core, job, wanted)
    return JobResult(
        now=now,
        job=job.id,
        state=job.state,
        numbers=without_parts(history.rounds[round_].record.numbers if round_ in history.rounds else job.numbers),
        rounds=history.newest,
        digest=job.kept[round_] if round_ else job.digest,
        round=round_,
        status=job_status.status(core, now, job),
        model=card(core.book[job.id], round_),
        overlaid=bool(job.own) and core.book[job.id].method.gives_model,
    )


def _kept_round(core: Core, job: Job, wanted: str) -> int:
    """The earlier round that `wanted` ('', 'best' or a number) names; 0: the last one. Refused if its model is not here."""
    entry = core.book[job.id]
    last = entry.history.newest
    if wanted == "best":
        best = best_round(entry, {*job.kept, last} if entry.file.evaluation.keep_best else None)
        if best is None:
            raise Refused(f"no round of {job.id} was evaluated")
        number, hint = best, "evaluation.keep_best: true"
    elif not wanted or wanted.isdecimal():
        number, hint = int(wanted or last), "evaluation.keep_every"
    else:
        raise ConfigError(f"round: expected best or the number of a round, got {wanted!r}")
    if number == last:
        return 0
    if number not in job.kept:
        there = ", ".join(str(each) for each in (*sorted(job.kept), last))
        raise Refused(f"the model of round {number} was not kept, only of {there}; set {hint} in the job file")
    return number
