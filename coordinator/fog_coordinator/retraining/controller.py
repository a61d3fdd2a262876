"""Drives the cycles of loops, by the verbs that an operator would use: submit, export, roll out (ADR 70). Pure.

A cycle is in the journal before anything is begun for it, and finds its jobs and its rollout by tokens. So a step can be repeated after any crash.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fog_common.errors import FogError, JobFailed
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import StartRollout, SubmitJob
from fog_common.wire.api.retraining import Cycle, CyclePhase, LoopFile
from fog_common.wire.api.states import CANCELLED, ENDED, FAILED, FINISHED, RUNNING
from fog_common.wire.serving.deployment import Precision
from fog_coordinator.api import job_commands, job_status
from fog_coordinator.api.models import check_owner
from fog_coordinator.api.rollouts import start_rollout
from fog_coordinator.core import Core
from fog_coordinator.placement import node_selection
from fog_coordinator.registry.registry import NoExport, needs_torch
from fog_coordinator.retraining.labels import FleetLabels, is_due
from fog_coordinator.serving.rollout_candidate import check_label_gate
from fog_coordinator.serving.rollout_controller import NODES_PER_S
from fog_coordinator.serving.rollout_text import rollout_advice, rollout_line
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.problem_texts import cut
from fog_coordinator.state.retraining import Loop
from fog_coordinator.state.serving.rollout import Rollout
from fog_learning.job.export_job import export_file
from fog_learning.job.sections import Nodes

STEP_S: Final = 0.5


def step_loops(core: Core, now: float) -> None:
    table = core.loops
    if now < table.step_at or core.started_at is None or not core.storage.writable:
        return
    table.step_at = now + max(STEP_S, len(core.registry) / NODES_PER_S)
    for loop in list(table.by_model.values()):
        if not loop.stopped:
            step_loop(core, now, loop)


def step_loop(core: Core, now: float, loop: Loop) -> None:
    try:
        line = _advance(core, now, loop, loop.cycle) if loop.cycle else _watch(core, now, loop)
    except FogError as error:
        line = str(error)
        if loop.cycle:
            end_cycle(core, now, loop, "failed", line)
    core.loops.lines[loop.file.model] = line


def serving_job_of(core: Core, model: str) -> Job | None:
    return next((entry.job for entry in core.book.live if entry.job.serving is not None and entry.job.serving.model == model), None)


def end_cycle(core: Core, now: float, loop: Loop, phase: CyclePhase, outcome: str) -> str:
    """End the cycle and whatever still runs for it. The labels of one that has failed or was stopped stay new."""
    for step in ("train", "export"):
        if (job := _job(core, loop, step)) is not None and job.state not in ENDED:
            core.cancel(now, job)
    if (served := serving_job_of(core, loop.file.model)) and (rollout := _rollout(served, loop)) and not rollout.settled:
        with core.director.changing(now, served):
            rollout.go_back(cut(outcome))
    loop.used, loop.using, loop.running = loop.used | (loop.using if phase in ("promoted", "rejected") else {}), {}, None
    _change(core, loop, phase=phase, ended_at=now, outcome=cut(outcome))
    return outcome


def _watch(core: Core, now: float, loop: Loop) -> str:
    file, served = loop.file, serving_job_of(core, loop.file.model)
    if served is None or served.serving is None or served.state != RUNNING:
        return f"waits for a running job that serves {file.model}"
    if why := core.operators.refusal(loop.user, SubmitJob.verb, "submit"):
        return why
    check_label_gate(served.serving)
    labels = FleetLabels.of(served, core.registry)
    if erased := [name for name, each in labels.captures.items() if not each.problem and each.labels_total < loop.used.get(name, 0)]:
        loop.used |= dict.fromkeys(erased, 0)
        core.loops.write(loop)
    due, why = is_due(now, loop, labels)
    if not due:
        return why
    if served.serving.rollout is not None and not served.serving.rollout.settled:
        return f"waits for the rollout of {file.model}:{served.serving.rollout.new}"
    if other := next((entry.job for entry in core.book.live if entry.job.name == file.model), None):
        return f"waits for the end of job {other.id}, which has the model's name"
    if now < (core.started_at or 0.0) + core.rules.silent_s and any(node.held for node in core.registry):
        return "waits for the first reports of the nodes"
    if not (nodes := _trainers(core, file, labels)):
        return "none of the nodes that job.nodes.select admits has labelled examples"
    number = loop.cycles[-1].number + 1 if loop.cycles else 1
    loop.cycles.append(cycle := Cycle(number=number, started_at=now, parent=served.serving.active.version, reason=why))
    loop.using = {name: each.labels_total for name, each in labels.captures.items()}
    loop.running = replace(file, job={**file.job, "nodes": {**file.job.get("nodes", {}), "select": {"names": nodes}, "count": None}})
    core.loops.write(loop)
    core.audit.changed(now, loop.user, loop.token("begin"), "loop.cycle", f"{file.model} cycle={number}")
    return _advance(core, now, loop, cycle)


def _trainers(core: Core, file: LoopFile, labels: FleetLabels) -> list[str]:
    """Nodes without labels take part with their old rows, so that the model keeps what it knows of them."""
    nodes, captures = msgspec.convert(file.job.get("nodes", {}), Nodes), labels.captures
    names = (
        [*captures]
        if nodes.select == Nodes().select
        else [node.node for node in node_selection.matching(nodes, core.registry) if node.node in captures]
    )
    labelled = [name for name in names if captures[name].labelled > captures[name].held_out]
    return names if labelled and file.old_rows else labelled


def _advance(core: Core, now: float, loop: Loop, cycle: Cycle) -> str:
    file, served = loop.running or loop.file, serving_job_of(core, loop.file.model)
    if cycle.phase != "gating" and now > cycle.started_at + file.timeout_s:
        raise JobFailed(f"it took longer than timeout_s; {core.loops.lines.get(file.model, cycle.phase)}")
    if cycle.phase == "training":
        return _train(core, now, loop, cycle, file)
    if served is None or (serving := served.serving) is None or served.state != RUNNING:
        return f"{file.model}:{cycle.version} waits for a running job that serves {file.model}"
    if (rollout := _rollout(served, loop)) is not None:
        line = rollout_line(file.model, rollout)
        if rollout.settled:
            return end_cycle(core, now, loop, "promoted" if rollout.phase == "done" else "rejected" if rollout.rejected else "failed", line)
        return "; ".join(filter(None, (line, rollout_advice(file.model, rollout) if rollout.stalled else "")))
    if (active := serving.active.version) != cycle.parent:
        return end_cycle(core, now, loop, "promoted" if active == cycle.version else "stopped", f"an operator has chosen {file.model}:{active}")
    version = core.models.resolve(f"{file.model}:{cycle.version}")
    if waiting := _export(core, now, loop, version, serving.active.export.precision):
        return waiting
    if serving.rollout is not None and not serving.rollout.settled:
        return f"{version.ref} waits for the rollout of {file.model}:{serving.rollout.new}"
    check_owner(core, loop.user, served.id, served.user)
    _change(core, loop, phase="gating")
    policy = {"canary": 1.0, "labels": msgspec.to_builtins(file.gate)}
    return start_rollout(core, now, loop.user, loop.token("gate"), StartRollout(served.id, version.ref, policy)).line


def _train(core: Core, now: float, loop: Loop, cycle: Cycle, file: LoopFile) -> str:
    spec = file.cycle_job(f"{file.model}:{cycle.parent}", f"cycle {cycle.number} of its loop: {cycle.reason}")
    job = _submitted(core, now, loop, "train", spec)
    if cycle.job != job.id:
        _change(core, loop, job=job.id)
    if job.state == CANCELLED:
        return end_cycle(core, now, loop, "rejected", f"job {job.id} was cancelled")
    line = _job_line(core, now, job)
    if job.state == FINISHED:
        _change(core, loop, phase="exporting", version=job.registered_as)
    return line


def _export(core: Core, now: float, loop: Loop, version: ModelVersion, precision: Precision) -> str | None:
    """Return what the export waits for; None once it is there."""
    export = core.models.export(version, precision)
    if not isinstance(export, NoExport) or export.pending:
        return export.why if isinstance(export, NoExport) else None
    if precision == "float32" and not needs_torch(version):
        raise JobFailed(export.why)
    spec = export_file(version, precision)
    spec["nodes"]["select"] = (loop.running or loop.file).job["nodes"]["select"]
    job = _submitted(core, now, loop, "export", spec)
    if job.state == FINISHED:
        raise JobFailed(export.why)
    return _job_line(core, now, job)


def _job_line(core: Core, now: float, job: Job) -> str:
    """JobFailed if it has."""
    if job.state in (FAILED, CANCELLED):
        raise JobFailed(f"job {job.id}: {job.why or job.state}")
    return f"job {job.id}: {job_status.summary(core, now, job).line}"


def _submitted(core: Core, now: float, loop: Loop, step: str, spec: dict[str, Any]) -> Job:
    return _job(core, loop, step) or core.book[job_commands.submit(core, now, loop.user, "", SubmitJob(spec, loop.token(step))).job].job


def _job(core: Core, loop: Loop, step: str) -> Job | None:
    token = f"{loop.user}/{loop.token(step)}"
    return next((job for job in core.book.jobs if job.token == token), None)


def _rollout(served: Job, loop: Loop) -> Rollout | None:
    rollout = served.serving.rollout if served.serving else None
    return rollout if rollout is not None and rollout.request == loop.token("gate") else None


def _change(core: Core, loop: Loop, **fields: Any) -> None:
    loop.cycles[-1] = replace(loop.cycles[-1], **fields)
    core.loops.write(loop)
