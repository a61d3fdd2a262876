"""Carries out `fogctl job rm` and `fogctl model rm` for several names or a selector."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import JobList, JobStatus
from fog_common.wire.api.models import ModelList, ModelRow, split_reference
from fog_common.wire.api.requests import ListJobs, ListModels, ReadLoops, RemoveJob, RemoveModel
from fog_common.wire.api.retraining import ACTIVE_CYCLE_PHASES, Cycle
from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.text import format_duration
from fogctl.batch import Batch
from fogctl.selection import is_pattern, matching_names, parse_age_s
from fogctl.session import Session
from foglearn.job_polling import brief_status

if TYPE_CHECKING:
    from foglearn.client import Client


def model_digest(status: JobStatus) -> str:
    """Return the digest that a request must name to delete the job's model, or '' if it has none."""
    return status.digest or next((model.digest for model in status.own_models if model.digest), "")


def removed_job_text(status: JobStatus) -> str:
    return f"removed; {status.version} stays in the registry" if status.version else "removed"


def remove_jobs(
    session: Session, arguments: Sequence[str], states: Sequence[str], older_than: str | None, dry_run: bool, yes: bool
) -> None:
    min_age_s = parse_age_s(older_than)
    states = [state for text in states for state in text.split(",")]
    if wrong_states := [state for state in states if state not in ENDED_STATES]:
        raise ConfigError(f"--state: expected {', '.join(ENDED_STATES)}, got {wrong_states[0]!r}")
    by_selector = bool(states) or min_age_s is not None or any(map(is_pattern, arguments))
    if not arguments and not by_selector:
        raise ConfigError("name one or more jobs, or select them with a quoted pattern, --state or --older-than")
    batch = Batch(session.out, "job", by_selector)
    statuses: dict[str, JobStatus] = {}
    with session.client() as client:
        names = _matching_jobs(client.ask(ListJobs()), arguments, states, min_age_s) if by_selector else arguments
        loop_jobs = {cycle.job for _, cycle in _active_cycles(client)}
        for name in names:
            try:
                status = statuses[name] = brief_status(client, name)
            except ConfigError as error:
                batch.fail(name, error)
                continue
            if status.state not in ENDED_STATES:
                batch.leave(name, f"it is {status.state.replace('_', ' ')}")
            elif name in loop_jobs:
                batch.leave(name, "a loop still needs it")
            else:
                batch.plan(name, _job_plan_text(status))
        if dry_run:
            batch.show_plan()
            return
        may_delete_models = yes or batch.confirm("delete", needs_yes=by_selector)

        def remove(name: str) -> tuple[Struct, str]:
            digest = model_digest(statuses[name]) if may_delete_models else ""
            return client.ask(RemoveJob(name, digest)), removed_job_text(statuses[name])

        batch.run(remove)


def _matching_jobs(
    reply: JobList, patterns: Sequence[str], states: Sequence[str], min_age_s: float | None
) -> list[str]:
    """Return the names of the selected jobs. A job's age counts from its end, or until then from its submission."""
    names = set(matching_names(patterns, [job.job for job in reply.jobs], "job"))
    matches = [
        job.job
        for job in reply.jobs
        if job.job in names
        and (not states or job.state in states)
        and (min_age_s is None or reply.now - (job.ended_at or job.submitted_at) >= min_age_s)
    ]
    if not matches:
        raise ConfigError("no job matches; `fogctl job list` shows them all")
    return matches


def _job_plan_text(status: JobStatus) -> str:
    age_s = max(0, status.now - (status.ended_at or status.submitted_at))
    text = f"would be deleted; {status.state} {format_duration(age_s)} ago"
    if status.version:
        return f"{text}; {status.version} stays in the registry"
    return f"{text}; its model would be lost" if model_digest(status) else text


def remove_versions(
    session: Session, arguments: Sequence[str], keep: int | None, older_than: str | None, dry_run: bool, yes: bool
) -> None:
    min_age_s = parse_age_s(older_than)
    by_selector = keep is not None or min_age_s is not None or any(map(is_pattern, arguments))
    if not arguments and not by_selector:
        raise ConfigError("name one or more versions, or select them by a pattern, --keep-newest or --older-than")
    batch = Batch(session.out, "version", by_selector)
    with session.client() as client:
        reply = client.ask(ListModels())
        rows = {row.model: row for row in reply.versions}
        references = _matching_versions(reply, arguments, keep, min_age_s) if by_selector else arguments
        reasons_to_stay = _reasons_to_stay(client, reply, keeps_a_good_one=keep is not None)
        for reference in references:
            if reference in reasons_to_stay:
                batch.leave(reference, reasons_to_stay[reference])
            elif reference in rows:
                age_s = max(0, reply.now - rows[reference].created_at)
                batch.plan(reference, f"would be deleted; made {format_duration(age_s)} ago")
            elif dry_run:
                batch.fail(reference, ConfigError("no such version; give it as NAME:N, as `fogctl model list` does"))
            else:  # the coordinator can also delete a damaged version, which it does not list
                batch.plan(reference, "is not in the list of versions")
        if dry_run:
            batch.show_plan()
            return
        if not yes:
            batch.confirm("delete", needs_yes=by_selector)
        batch.run(lambda reference: (client.ask(RemoveModel(reference)), "removed"))


def _matching_versions(
    reply: ModelList, arguments: Sequence[str], keep: int | None, min_age_s: float | None
) -> list[str]:
    """Return the selected versions. A model's name, or a pattern for it, stands for all its versions."""
    has_filter = keep is not None or min_age_s is not None
    for text in arguments:
        if ":" not in text and not is_pattern(text) and not has_filter:
            raise ConfigError(f"{text!r} names no version; write NAME:N for one, or 'NAME:*' for all")
    patterns = [text if ":" in text else f"{text}:*" for text in arguments]
    references = set(matching_names(patterns, [row.model for row in reply.versions], "version"))
    seen = Counter[str]()
    matches = []
    for row in reply.versions:  # the newest of each model comes first
        seen[_model_name(row)] += 1
        is_old_enough = min_age_s is None or reply.now - row.created_at >= min_age_s
        if row.model in references and is_old_enough and seen[_model_name(row)] > (keep or 0):
            matches.append(row.model)
    if not matches:
        raise ConfigError("no version matches; `fogctl model list` shows them all")
    return matches


def _reasons_to_stay(client: Client, reply: ModelList, keeps_a_good_one: bool) -> dict[str, str]:
    """Return why versions must not be deleted, by `NAME:N`."""
    reasons = {}
    if keeps_a_good_one:
        newest_good = {_model_name(row): row.model for row in reversed(reply.versions) if not row.set_aside}
        reasons = dict.fromkeys(newest_good.values(), "all newer versions are set aside")
    for model, cycle in _active_cycles(client):
        reasons |= {f"{model}:{number}": "a loop still needs it" for number in (cycle.parent, cycle.version)}
    for row in reply.versions:
        if row.uses:
            reasons[row.model] = f"it is {row.uses[0].text}"
        elif row.tags:
            reasons[row.model] = f"it is tagged {', '.join(row.tags)}"
    return reasons


def _model_name(row: ModelRow) -> str:
    return split_reference(row.model)[0]


def _active_cycles(client: Client) -> list[tuple[str, Cycle]]:
    """Return the cycles that the retraining loops have under way, each with the name of its model."""
    loops = client.ask(ReadLoops()).loops
    return [(loop.model, cycle) for loop in loops for cycle in loop.cycles if cycle.phase in ACTIVE_CYCLE_PHASES]
