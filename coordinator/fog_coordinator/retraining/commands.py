"""The coordinator's handlers for the requests that start, stop and list retraining loops.

They do no I/O, and a repeated request has no further effect.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.requests import StartLoop
from fog_common.wire.api.retraining import LoopFile, LoopList, LoopStatus
from fog_coordinator.api.models import check_name_owner, check_owner
from fog_coordinator.api.plans import MAX_SPEC_BYTES
from fog_coordinator.core import Core
from fog_coordinator.jobs.version_pinning import pin_versions
from fog_coordinator.registry.projects import check_files
from fog_coordinator.retraining.controller import end_cycle, serving_job_of, step_loop
from fog_coordinator.retraining.labels import FleetLabels, labels_for_next_cycle
from fog_coordinator.serving.rollout_candidate import check_label_gate
from fog_coordinator.state.problem_texts import unknown_name_error
from fog_coordinator.state.retraining import Loop
from fog_learning.features.retraining import check_can_train_on_captured
from fog_learning.job.sections import job_spec


def start_loop(core: Core, now: float, user: str, request: StartLoop) -> LoopStatus:
    """Validate the loop file, then start the model's loop or update the one that exists."""
    if len(msgspec.msgpack.encode(request.spec)) > MAX_SPEC_BYTES:
        raise ConfigError(f"spec: larger than {MAX_SPEC_BYTES // 1024} KiB: too large for a loop file")
    file = config.convert({**request.spec, "model": request.model}, LoopFile)
    core.models.resolve(file.model)  # raises if the model is unknown
    serving_job = serving_job_of(core, file.model)
    if serving_job is None or serving_job.serving is None:
        raise Refused(f"no job serves {file.model}; `fogctl serve {file.model}` starts one")
    if serving_job.name == file.model:
        raise Refused(
            f"the loop's jobs need the name {file.model}, which the serving job has; "
            "serve the model under another --name"
        )
    check_owner(core, user, serving_job.id, serving_job.user)
    check_name_owner(core, user, file.model)
    # The serving nodes must be able to compare the accuracy of two versions.
    check_label_gate(serving_job.serving)
    # Validate the training job that a cycle would submit, so that the user sees errors now.
    job, method = core.check_job(file.cycle_job(f"{file.model}:{serving_job.serving.active.version}"))
    check_can_train_on_captured(job)
    # Resolve the job's model names to exact versions, then check that its code and weights have been uploaded.
    pinned_file, _ = pin_versions(job, method, core.models)
    check_files(job_spec(pinned_file), core.files)
    loop = core.loops.by_model.get(file.model) or Loop(file, user, now)
    if not loop.stopped and loop.user != user:
        raise Refused(f"{loop.user} runs a loop for {file.model}; `fogctl loop stop {file.model}` ends it")
    loop.file = file
    loop.user = user
    loop.started_at = now
    loop.stopped = False
    core.loops.write(loop)
    step_loop(core, now, loop)
    return _loop_status(core, now, loop)


def stop_loop(core: Core, now: float, user: str, model: str) -> LoopStatus:
    """Stop the model's loop, and end its cycle if one is open."""
    loop = _require_loop(core, model)
    check_owner(core, user, f"the loop of {model}", loop.user)
    if loop.current_cycle:
        step_loop(core, now, loop)  # the cycle may just have ended
    loop.stopped = True
    core.loops.write(loop)
    if loop.current_cycle:
        end_cycle(core, now, loop, "stopped", f"{user} has stopped the loop")
    return _loop_status(core, now, loop)


def read_loops(core: Core, now: float, model: str) -> LoopList:
    """Return the status of the model's loop, or of all loops if `model` is empty."""
    names = [model] if model else sorted(core.loops.by_model)
    return LoopList(now=now, loops=tuple(_loop_status(core, now, _require_loop(core, name)) for name in names))


def _require_loop(core: Core, model: str) -> Loop:
    loops = core.loops.by_model
    if model not in loops:
        raise unknown_name_error("loop", model, loops, "there is none; see `fogctl docs loop`")
    return loops[model]


def _loop_status(core: Core, now: float, loop: Loop) -> LoopStatus:
    model = loop.file.model
    serving_job = serving_job_of(core, model)
    node_label_reports = FleetLabels.from_reports(serving_job, core.node_table) if serving_job else FleetLabels()
    state: Any
    if loop.stopped:
        state = "stopped"
        activity_text = f"`fogctl loop start {model}`, or the same with its file, lets it go on"
    else:
        state = loop.current_cycle.phase if loop.current_cycle else "watching"
        activity_text = core.loops.wait_reasons.get(model, "the coordinator has just started")
    version = rollout = None
    labels_needed = 0
    if serving_job and serving_job.serving:
        rollout = serving_job.serving.rollout if state == "gating" else None
        version = core.models.get(model, serving_job.serving.active.version)
    if rollout and rollout.awaits_labels:
        labels_needed = rollout.labels_needed
    elif state == "watching" and node_label_reports.captures:
        labels_needed = labels_for_next_cycle(loop, node_label_reports)
    return LoopStatus(
        now=now,
        model=model,
        user=loop.user,
        state=state,
        line=activity_text,
        # Labels are new if they arrived after those that the current cycle, or else earlier ones, have trained on.
        new_labels=node_label_reports.count_new_since(loop.used_label_counts | loop.pending_label_counts),
        accuracy=node_label_reports.accuracy,
        drifting=node_label_reports.drifting,  # the nodes that report drift in their requests
        trigger=loop.file.trigger,
        gate=loop.file.gate,
        cycles=tuple(loop.cycles),
        privacy=version.card.privacy if version and version.card else UNSET,  # the privacy budget spent
        labels_needed=labels_needed or UNSET,
    )
