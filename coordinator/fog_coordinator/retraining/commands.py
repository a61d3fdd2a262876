"""The verbs of retraining loops. Pure. A request that comes twice is one."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.requests import StartLoop
from fog_common.wire.api.retraining import LoopFile, LoopList, LoopStatus
from fog_coordinator.api.job_commands import MAX_SPEC_BYTES
from fog_coordinator.api.models import check_owner
from fog_coordinator.core import Core
from fog_coordinator.jobs.version_pinning import pin
from fog_coordinator.registry.lineage import version_privacy
from fog_coordinator.registry.projects import check_files
from fog_coordinator.retraining.controller import end_cycle, serving_job_of, step_loop
from fog_coordinator.retraining.labels import FleetLabels
from fog_coordinator.serving.rollout_candidate import check_label_gate
from fog_coordinator.state.retraining import Loop
from fog_learning.features.retraining import require_captured
from fog_learning.job.sections import job_spec


def start_loop(core: Core, now: float, user: str, question: StartLoop) -> LoopStatus:
    if len(msgspec.msgpack.encode(question.spec)) > MAX_SPEC_BYTES:
        raise ConfigError(f"spec: larger than {MAX_SPEC_BYTES // 1024} KiB: too large for a loop file")
    file = config.convert({**question.spec, "model": question.model}, LoopFile)
    core.models.resolve(file.model)
    if (served := serving_job_of(core, file.model)) is None or served.serving is None:
        raise Refused(f"no job serves {file.model}; `fogctl serve {file.model}` starts one")
    if served.name == file.model:
        raise Refused(f"the loop's jobs need the name {file.model}, which the serving job has; serve the model under another --name")
    check_owner(core, user, served.id, served.user)
    check_label_gate(served.serving)
    job, method = core.check(file.cycle_job(f"{file.model}:{served.serving.active.version}"))
    require_captured(job)
    pinned, _ = pin(job, method, core.models)
    check_files(job_spec(pinned), core.files)
    loop = core.loops.by_model.get(file.model) or Loop(file, user, now)
    if not loop.stopped and loop.user != user:
        raise Refused(f"{loop.user} runs a loop for {file.model}; `fogctl loop stop {file.model}` ends it")
    loop.file, loop.user, loop.started_at, loop.stopped = file, user, now, False
    core.loops.write(loop)
    step_loop(core, now, loop)
    return _status(core, now, loop)


def stop_loop(core: Core, now: float, user: str, model: str) -> LoopStatus:
    loop = _named(core, model)
    check_owner(core, user, f"the loop of {model}", loop.user)
    if loop.cycle:
        step_loop(core, now, loop)  # it may just have ended
    loop.stopped = True
    core.loops.write(loop)
    if loop.cycle:
        end_cycle(core, now, loop, "stopped", f"{user} has stopped the loop")
    return _status(core, now, loop)


def read_loops(core: Core, now: float, model: str) -> LoopList:
    names = [model] if model else sorted(core.loops.by_model)
    return LoopList(now=now, loops=tuple(_status(core, now, _named(core, name)) for name in names))


def _named(core: Core, model: str) -> Loop:
    if model not in (loops := core.loops.by_model):
        raise ConfigError(f"loop {model!r}: {config.suggest(model, sorted(loops), 'loop') if loops else 'there is none; see `fogctl docs loop`'}")
    return loops[model]


def _status(core: Core, now: float, loop: Loop) -> LoopStatus:
    model, served = loop.file.model, serving_job_of(core, loop.file.model)
    labels = FleetLabels.of(served, core.registry) if served else FleetLabels()
    state: Any = "stopped" if loop.stopped else loop.cycle.phase if loop.cycle else "watching"
    version = core.models.get(model, served.serving.active.version) if served and served.serving else None
    return LoopStatus(
        now=now,
        model=model,
        user=loop.user,
        state=state,
        line="`fogctl loop start FILE` lets it go on" if loop.stopped else core.loops.lines.get(model, "the coordinator has just started"),
        new_labels=labels.new_since(loop.used | loop.using),
        accuracy=labels.accuracy,
        drifting=labels.drifting,
        trigger=loop.file.trigger,
        gate=loop.file.gate,
        cycles=tuple(loop.cycles),
        privacy=version_privacy(version, core.models) if version else UNSET,
    )
