"""Builds the coordinator's reply to `fogctl job result`, for a job's final model or an earlier round that it has kept.

The reply holds the model's metrics (the field `numbers`), its model card and the digest that names its weights file.
Breakdowns, the metrics of single nodes or data sources, are left out. `overlaid` says that the nodes' personalised
models are partial, and that these weights supply the rest.
"""

from __future__ import annotations

from msgspec import UNSET

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import JobResult
from fog_common.wire.api.states import ENDED_STATES, FINISHED
from fog_coordinator.api import job_status
from fog_coordinator.api.primary_metrics import best_round
from fog_coordinator.api.serving_status import serving_info
from fog_coordinator.core import Core
from fog_coordinator.registry.model_card import build_model_card
from fog_coordinator.registry.model_report import job_report
from fog_coordinator.state.jobs.baseline import baseline_of
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.core.evaluation.source_contributions import without_breakdowns


def job_result(core: Core, now: float, job: Job, requested_round: str) -> JobResult:
    """Return the result of the requested round. Raise Refused if the job has none, or did not keep that round."""
    if (serving := serving_info(core, job)) is not None:
        raise Refused(
            f"{job.id} is a serving job and has no result; "
            f"`fogctl model pull {serving.model}:{serving.version}` fetches its model"
        )
    # A job that was cancelled, or that failed at its end, may have a model too. It then has a digest (a hash).
    has_model = job.state in ENDED_STATES and (job.digest or job.personalised_digests)
    if job.state != FINISHED and not has_model:
        reason_suffix = f": {job.reason}" if job.reason else ""
        raise Refused(f"{job.id} is {job.state_words} and has no result{reason_suffix}")
    entry = core.job_table[job.id]
    history = entry.history
    round_ = _resolve_round(entry, requested_round)  # 0 stands for the final model
    metrics = history.rounds[round_].record.numbers if round_ in history.rounds else job.metrics
    return JobResult(
        now=now,
        job=job.id,
        state=job.state,
        numbers=without_breakdowns(metrics),
        baseline=baseline_of(metrics, job.inputs),
        report=job_report(entry, round_) if round_ else UNSET,
        rounds=history.newest_round,
        digest=job.kept_digests[round_] if round_ else job.digest,
        round=round_,
        status=job_status.status(core, now, job),
        model=build_model_card(entry, round_),
        # `gives_model` is false for a method whose result is something other than the weights of the job's model.
        overlaid=bool(job.personalised_models) and entry.method.gives_model,
    )


def _resolve_round(entry: JobEntry, requested_round: str) -> int:
    """Return the number of the round that `requested_round` names, or 0 if that is the last round.

    It may be 'best', a number, or empty for the last round. Raise Refused if that round's model was not kept.
    """
    job = entry.job
    last_round = entry.history.newest_round
    if requested_round == "best":
        candidate_rounds = {*job.kept_digests, last_round} if entry.file.evaluation.keep_best else None
        best = best_round(entry, candidate_rounds)
        if best is None:
            raise Refused(f"no round of {job.id} was evaluated")
        round_number = best
        hint = "evaluation.keep_best: true"
    elif not requested_round or requested_round.isdecimal():
        round_number = int(requested_round or last_round)
        hint = "evaluation.keep_every"
    else:
        raise ConfigError(f"round: expected best or the number of a round, got {requested_round!r}")
    if round_number == last_round:
        return 0
    if round_number not in job.kept_digests:
        kept_rounds = ", ".join(str(number) for number in (*sorted(job.kept_digests), last_round))
        raise Refused(
            f"the model of round {round_number} was not kept, only of {kept_rounds}; set {hint} in the job file"
        )
    return round_number
