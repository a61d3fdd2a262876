"""The verbs that change a job: when each is refused, and its answer. Pure. A request that comes twice is one."""

from __future__ import annotations

from typing import Final

import msgspec

from fog_common.errors import ConfigError, Refused
from fog_common.sealing.vocabulary import words_of
from fog_common.wire.api.jobs import JobNow, Submitted
from fog_common.wire.api.requests import SubmitJob
from fog_common.wire.api.states import CANCELLED, ENDED, FAILED, FINISHED, PAUSED
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.security.privacy import NO_RDP
from fog_coordinator.api import job_status
from fog_coordinator.api.models import check_owner
from fog_coordinator.core import Core
from fog_coordinator.jobs.version_pinning import inherited_base, inherited_inputs, pin, unpinned
from fog_coordinator.planning import planner
from fog_coordinator.registry.lineage import inherited_account
from fog_coordinator.registry.projects import check_files
from fog_coordinator.serving.lifecycle import check_service
from fog_coordinator.state.jobs.job import Job, new_job
from fog_learning.job.flower import as_submitted
from fog_learning.job.sections import job_spec

MAX_SPEC_BYTES: Final = 64 * 1024
MAX_WAITING: Final = 1000
"""Jobs that have not ended; more are refused."""


def submit(core: Core, now: float, user: str, id: str, question: SubmitJob) -> Submitted:
    if len(question.token) > 64:
        raise ConfigError(f"token: {len(question.token)} characters, at most 64")
    token = f"{user}/{question.token}" if question.token else f"{user}/request/{id}"  # a request that came twice is one
    if len(msgspec.msgpack.encode(question.spec)) > MAX_SPEC_BYTES:
        raise ConfigError(f"spec: larger than {MAX_SPEC_BYTES // 1024} KiB: too large for a job file")
    file, method = core.check(question.spec)
    planner.check(file, method)
    for job in core.book.jobs:
        if job.token == token:
            if as_submitted(unpinned(job.spec)) != as_submitted(unpinned(job_spec(file))):
                raise ConfigError(f"token: it was used for another job ({job.id}); choose a new one")
            return Submitted(job=job.id, state=job_status.shown_state(core, job), repeated=True)
    file, files = pin(file, method, core.models)
    check_files(job_spec(file), core.files)
    if method.serves:
        check_service(file, core.book, core.models, core.registry)
    live = next((job for job in core.book.jobs if job.name == file.name and job.state not in ENDED), None)
    if live is not None:
        raise Refused(f"a job named {file.name!r} is {live.state.replace('_', ' ')}; cancel it, wait for its end, or choose another name")
    if sum(job.state not in ENDED for job in core.book.jobs) >= MAX_WAITING:
        raise Refused(f"{MAX_WAITING} jobs have not ended yet; cancel some first")
    job = new_job(file, method, job_spec(file), id=_free_id(core, file.name, user), user=user, token=token, submitted_at=now)
    job.files = files
    job.heed(file, method)
    job.inputs = inherited_inputs(file, core.models)
    job.weights = inherited_base(file, core.models)
    job.inherited = inherited_account(job.spec, core.models)
    if file.privacy.dp:
        job.rdp = NO_RDP
    if method.gives_exports and job.pinned is not None and (version := core.models.get(*job.pinned)) is not None:
        check_owner(core, user, version.ref, version.user)
        if version.card is not None and version.card.inputs is not None and any(words_of(inputs := version.card.inputs)):
            job.inputs = Inputs(inputs.shape, columns=inputs.columns)  # the way on which the words reach the node sealed
    earlier = core.book.get(job.id)
    if earlier is not None:
        core.remove_job(now, earlier.job)
    core.add_job(now, job)
    return Submitted(job=job.id, state=job.state, repeated=False, replaced=earlier is not None)


def _free_id(core: Core, name: str, user: str) -> str:
    """The job's name, or with -2, -3 … where another job has it that is more than a failed try of this user.

    A job that only nodes know has its name too: they would delete its checkpoints.
    """
    id, number = name, 1
    while core.adoption.holders(id) or (id in core.book and not _is_failed_try(core, core.book[id].job, name, user)):
        number += 1
        suffix = f"-{number}"
        id = name[: 32 - len(suffix)] + suffix
    return id


def _is_failed_try(core: Core, job: Job, name: str, user: str) -> bool:
    """Whether the job ended without a round and without a model, so that only its log is lost with it."""
    empty = not (job.digest or job.own_digests) and not core.book[job.id].history.newest and not (job.serves and job.started_at is not None)
    return empty and (job.name, job.user) == (name, user) and job_status.shown_state(core, job) in (FAILED, CANCELLED)


def stop(core: Core, now: float, job: Job) -> JobNow:
    if job.state in ENDED and not job.stop:
        raise Refused(f"{job.id} is {job.state} already; nothing to stop")
    if job.state not in ENDED and not (job.under_way or job.serves):
        raise Refused(f"{job.id} is {job.state.replace('_', ' ')} and has no model yet; `fogctl job cancel {job.id}` ends it")
    if not job.stop:  # a repeated stop is the same stop
        core.stop(now, job)
    return JobNow(job=job.id, state=job.state)


def cancel(core: Core, now: float, job: Job, keep: bool) -> JobNow:
    if job.state in {FINISHED, FAILED}:
        raise Refused(f"{job.id} is {job.state} already; nothing to cancel")
    if job.state not in ENDED:  # a repeated cancel is the same cancel
        core.cancel(now, job, keep)
    return JobNow(job=job.id, state=job.state)


def pause(core: Core, now: float, user: str, job: Job) -> JobNow:
    if job.state in ENDED:
        raise Refused(f"{job.id} is {job.state} already; nothing to pause")
    if job.stop:
        raise Refused(f"{job.id} is about to end ({job.stop}); nothing to pause")
    if job.state != PAUSED:
        core.pause(now, job, user)
    return JobNow(job=job.id, state=job.state)


def resume(core: Core, now: float, user: str, job: Job) -> JobNow:
    if job.state in ENDED:
        raise Refused(f"{job.id} is {job.state} already; nothing to resume")
    if job.state == PAUSED:
        core.resume(now, job, f"resumed by {user}")
    return JobNow(job=job.id, state=job.state)


def remove(core: Core, now: float, job: Job, discard: str) -> None:
    """discard: see RemoveJob."""
    if (state := job_status.shown_state(core, job)) not in ENDED:
        raise Refused(f"{job.id} is {state.replace('_', ' ')}; end it first: `fogctl job cancel {job.id}`")
    if (job.digest or next(iter(job.own_digests), "")) not in ("", discard):
        version = core.models.get(job.name, job.registered_as)
        fate = "be lost" if version is None else f"stay only as {version.ref} in the registry"
        raise Refused(f"{job.id} has a model, which would {fate}; `fogctl job result {job.id}` fetches it, --yes removes the job")
    core.remove_job(now, job)
    core.files.release(now, (job.digest, *job.kept.values(), *job.own_digests))
