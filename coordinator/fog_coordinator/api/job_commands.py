"""The coordinator's handlers for operators' requests to submit, stop, cancel, pause, resume and remove a job.

Each checks whether the request is allowed in the job's state, raises Refused if not, and otherwise has the `Core` (the
coordinator's state machine) make the change. A repeated request has no further effect.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError, Refused
from fog_common.sealing.vocabulary import vocabulary_of
from fog_common.wire.api.jobs import JobStateReply, JobSubmitted
from fog_common.wire.api.requests import SubmitJob
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, FAILED, FINISHED, PAUSED
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.security.privacy import ZERO_RDP
from fog_common.wire.text import format_list
from fog_coordinator.api import job_status, plans
from fog_coordinator.api.models import check_name_owner, check_owner
from fog_coordinator.core import Core
from fog_coordinator.jobs import pausing
from fog_coordinator.jobs.pacing import stated_spec
from fog_coordinator.jobs.upgrade_pause import PAUSED_FOR_UPGRADE, uninformed_nodes
from fog_coordinator.jobs.version_pinning import inherited_base, inherited_inputs, pin_versions, unpinned_spec
from fog_coordinator.placement.oversize import oversize_reason
from fog_coordinator.registry.lineage import inherited_account
from fog_coordinator.registry.projects import check_files
from fog_coordinator.serving.lifecycle import check_serving_job
from fog_coordinator.state.jobs.job import Job, new_job
from fog_coordinator.state.jobs.job_notes import choice_notes
from fog_coordinator.state.jobs.job_table import free_job_id
from fog_learning.job.flower import without_added_strategy
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import job_spec
from fog_learning.models import is_custom_model

MAX_UNENDED_JOBS: Final = 1000
"""While this many jobs have not ended, new ones are refused."""


def submit(core: Core, now: float, user: str, request_id: str, request: SubmitJob) -> JobSubmitted:
    """Validate a job file and add its job.

    The request's token, or else its id, is an idempotency key: submitting it again returns the existing job.

    Raises:
        ConfigError: The job file is invalid, or the token was used for another job.
        Refused: A job of that name has not ended, or too many jobs have not.
    """
    if len(request.token) > 64:
        raise ConfigError(f"token: {len(request.token)} characters, at most 64")
    token = f"{user}/{request.token}" if request.token else f"{user}/request/{request_id}"
    job_file, method = plans.checked_job(core, request.spec)
    for job in core.job_table.jobs:
        if job.token == token:
            # Compare what the user wrote, without the model versions and the Flower strategy that were filled in.
            earlier_spec = without_added_strategy(unpinned_spec(stated_spec(job)))
            new_spec = without_added_strategy(unpinned_spec(job_spec(job_file)))
            if not job_file.data.features:  # the order of the files may have been filled in
                earlier_spec["data"] = earlier_spec["data"] | {"features": []}
            if earlier_spec != new_spec:
                raise ConfigError(f"token: it was used for another job ({job.id}); choose a new one")
            return JobSubmitted(job=job.id, state=job_status.displayed_state(core, job), repeated=True)
    if method.gives_model:
        check_name_owner(core, user, job_file.name)
    served_model = registered_model(job_file) if method.serves else None
    note = core.models.choose_for_serving(served_model.registry).note if served_model else ""
    # Replace references to the model registry, such as tags, by fixed version numbers.
    job_file, files_for_workers = pin_versions(job_file, method, core.models)
    check_files(job_spec(job_file), core.files)
    if method.serves:
        check_serving_job(job_file, core.job_table, core.models, core.node_table)
    if namesake := next((job for job in core.live_jobs if job.name == job_file.name), None):
        raise Refused(
            f"a job named {job_file.name!r} is {namesake.state_words}; cancel it, wait for its end, or choose another name"
        )
    if len(core.live_jobs) >= MAX_UNENDED_JOBS:
        raise Refused(f"{MAX_UNENDED_JOBS} jobs have not ended yet; cancel some first")
    if reason := oversize_reason(job_file, method, (), core.node_table):
        raise Refused(reason)
    job = new_job(
        job_file,
        method,
        job_spec(job_file),
        id=_free_id(core, job_file.name, user),
        user=user,
        token=token,
        submitted_at=now,
    )
    job.files = files_for_workers
    job.blocks = (request.blocks or ()) if method.segments and is_custom_model(job_file.model) else ()
    job.apply_job_file(job_file, method)
    # A job that starts from a registered model inherits its description of the inputs, its base weights, and the
    # differential privacy budget that was spent on it.
    job.inputs = inherited_inputs(job_file, core.models)
    job.initial_weights_digest = inherited_base(job_file, core.models)
    job.inherited_privacy = inherited_account(job.spec, core.models)
    if job_file.privacy.dp:
        job.rdp = ZERO_RDP  # the job's own spending, in Rényi differential privacy
    # A job that converts a version to ONNX (an export) adds files to that version, so the user must own it.
    if method.gives_exports and job.pinned_model and (version := core.models.get(*job.pinned_model)):
        check_owner(core, user, version.ref, version.user)
        if version.card and (inputs := version.card.inputs) and any(vocabulary_of(inputs)):
            # The model card lists the values of categorical columns (the vocabulary). As part of the job's inputs,
            # they reach the node encrypted.
            job.inputs = Inputs(inputs.shape, columns=inputs.columns)
    if replaced_entry := core.job_table.get(job.id):
        core.fleet_state.remove_job(replaced_entry.job)
    core.add_job(now, job)
    return JobSubmitted(
        job=job.id,
        state=job.state,
        repeated=False,
        replaced=replaced_entry is not None,
        note=note or UNSET,
        notes=choice_notes(job) or UNSET,
    )


def _free_id(core: Core, name: str, user: str) -> str:
    """Return the job's name as its id, or the name with -2, -3 … if that id is taken.

    The id of a failed attempt by the same user counts as free. The id of a job that some nodes still have, but that the
    coordinator does not know, counts as taken: reusing it would make those nodes delete that job's checkpoints.
    """

    def is_taken(job_id: str) -> bool:
        entry = core.job_table.get(job_id)
        is_kept = entry is not None and not _is_failed_attempt(core, entry.job, name, user)
        return is_kept or core.adoption.is_name_held(job_id)

    return free_job_id(name, is_taken)


def _is_failed_attempt(core: Core, job: Job, name: str, user: str) -> bool:
    """Whether this user's job of this name failed or was cancelled without producing more than a log."""
    produced_nothing = (
        not (job.digest or job.personalised_digests)
        and not core.job_table[job.id].history.newest_round
        and not (job.serves and job.started_at is not None)
    )
    return (
        produced_nothing
        and (job.name, job.user) == (name, user)
        and job_status.displayed_state(core, job) in (FAILED, CANCELLED)
    )


def stop(core: Core, now: float, job: Job) -> JobStateReply:
    """Ask the job to end early and deliver the model that it has."""
    if job.state in ENDED_STATES and not job.stop_reason:
        raise Refused(f"{job.id} is {job.state} already; nothing to stop")
    if job.state not in ENDED_STATES and not (job.is_in_progress or job.serves):
        raise Refused(f"{job.id} is {job.state_words} and has no model yet; `fogctl job cancel {job.id}` ends it")
    if not job.stop_reason:  # a repeated stop is the same stop
        if not job.serves:
            _require_upgraded(core, job)
        core.stop(now, job)
    return JobStateReply(job=job.id, state=job.state)


def cancel(core: Core, now: float, job: Job, keep_model: bool) -> JobStateReply:
    """Cancel the job. With `keep_model`, a training job that has started first delivers its current model."""
    if job.state in {FINISHED, FAILED}:
        raise Refused(f"{job.id} is {job.state} already; nothing to cancel")
    if job.state not in ENDED_STATES:  # a repeated cancel is the same cancel
        if keep_model and job.is_in_progress and not job.serves:
            _require_upgraded(core, job)
        core.cancel(now, job, keep_model)
    return JobStateReply(job=job.id, state=job.state)


def pause(core: Core, now: float, user: str, job: Job) -> JobStateReply:
    if job.state in ENDED_STATES:
        raise Refused(f"{job.id} is {job.state} already; nothing to pause")
    if job.stop_reason:
        raise Refused(f"{job.id} is about to end ({job.stop_reason}); nothing to pause")
    if job.serves:
        _require_upgraded(core, job)
    if job.state != PAUSED or job.reason == PAUSED_FOR_UPGRADE:  # or it would resume by itself
        pausing.pause(now, job, core.fleet_state, f"paused by {user}")
    return JobStateReply(job=job.id, state=job.state)


def resume(core: Core, now: float, user: str, job: Job) -> JobStateReply:
    if job.state in ENDED_STATES:
        raise Refused(f"{job.id} is {job.state} already; nothing to resume")
    if job.state == PAUSED:
        if not job.serves:
            _require_upgraded(core, job)
        core.resume(now, job, f"resumed by {user}")
    return JobStateReply(job=job.id, state=job.state)


def _require_upgraded(core: Core, job: Job) -> None:
    if nodes := uninformed_nodes(job, core.node_table):
        raise Refused(
            f"{job.id} needs the upgrade of {format_list(nodes)} for that (`fogctl docs upgrade`); "
            f"`fogctl job cancel {job.id} --discard` ends the job without its model"
        )


def remove(core: Core, now: float, job: Job, discard_digest: str) -> None:
    """Remove an ended job. If it has a model, `discard_digest` must be that model's digest, to confirm the loss."""
    if (state := job_status.displayed_state(core, job)) not in ENDED_STATES:
        raise Refused(f"{job.id} is {state.replace('_', ' ')}; end it first: `fogctl job cancel {job.id}`")
    model_digest = job.digest or next(iter(job.personalised_digests), "")
    if model_digest not in ("", discard_digest):
        version = core.models.get(job.name, job.registered_as)
        consequence = "be lost" if version is None else f"stay only as {version.ref} in the registry"
        raise Refused(
            f"{job.id} has a model, which would {consequence}; "
            f"`fogctl job result {job.id}` fetches it, --yes removes the job"
        )
    core.fleet_state.remove_job(job)
    # Let the file store delete the final weights, those kept from earlier rounds, and the personalised models.
    core.files.release(now, (job.digest, *job.kept_digests.values(), *job.personalised_digests))
