"""The retraining controller, which retrains a served model as labels arrive (ADR 70). It does no I/O.

The controller drives each cycle with the commands that an operator would use, in the name of the loop's user.

Between cycles the loop waits until its triggers fire, for example when enough new labels have arrived (see
`labels.py`). A cycle then passes through these phases:

- "training": a job trains from the served version. The phase ends when that job has finished.
- "exporting": the new version is converted to ONNX in the precision that is being served, by a job if necessary. The
  phase ends when that export exists and no other rollout is in progress.
- "gating": a rollout compares the new version with the served one on held-out labels. The phase ends when the rollout
  has settled, by finishing or rolling back. Only this phase is exempt from the loop's `timeout_s`, because the
  gate may wait for labels. A version of little promise is rolled back when the triggers fire again.

A cycle ends as "promoted", "rejected" (the rollout was rejected or the training job cancelled), "failed", or "stopped"
(an operator stopped the loop or chose another version).

Invariants:

- A loop has at most one open cycle, and that cycle keeps the loop file with which it began.
- Labels count as used only after a promoted or rejected cycle. Otherwise they can trigger the next one.
- A cycle is written to the journal before anything is started for it, and it finds its
  jobs and its rollout by their idempotency tokens. Any step can therefore be repeated after a crash without starting
  anything twice.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import FogError, JobFailed
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import StartRollout
from fog_common.wire.api.retraining import Cycle, CyclePhase, LoopFile
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, FAILED, FINISHED, RUNNING
from fog_common.wire.serving.deployment import Precision
from fog_coordinator.api.automatic_jobs import (
    awaits_first_reports,
    begin_step,
    check_may_submit,
    find_job,
    job_line,
    live_job_named,
    submit_once,
)
from fog_coordinator.api.models import check_owner
from fog_coordinator.api.rollouts import start_rollout
from fog_coordinator.core import Core
from fog_coordinator.placement import node_selection
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.registry.registry import MissingExport, needs_torch
from fog_coordinator.registry.set_aside import lost_knowledge
from fog_coordinator.retraining.labels import FleetLabels, check_triggers
from fog_coordinator.serving.rollout_candidate import check_label_gate
from fog_coordinator.serving.rollout_text import rollout_advice, rollout_line
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.problem_texts import truncate_text
from fog_coordinator.state.retraining import Loop
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.rollout_gates import format_accuracies
from fog_coordinator.state.serving.rollout_labels import LARGE_GAIN, is_gain_ruled_out
from fog_learning.job.export_job import export_job_spec
from fog_learning.job.sections import Nodes
from fog_learning.job.sums import is_from_sums


def step_loops(core: Core, now: float) -> None:
    if not begin_step(core, now, core.loops):
        return
    for loop in list(core.loops.by_model.values()):
        if not loop.stopped:
            step_loop(core, now, loop)


def step_loop(core: Core, now: float, loop: Loop) -> None:
    """Advance the loop's cycle, or start one if it is due, and record what it waits for. An error fails the cycle."""
    try:
        if loop.current_cycle:
            status_line = _advance_cycle(core, now, loop, loop.current_cycle)
        else:
            status_line = _start_cycle_if_due(core, now, loop)
    except FogError as error:
        status_line = str(error)
        if loop.current_cycle:
            end_cycle(core, now, loop, "failed", status_line)
    core.loops.wait_reasons[loop.file.model] = status_line


def serving_job_of(core: Core, model: str) -> Job | None:
    """Return the live job that serves the model, or None."""
    return next((job for job in core.live_jobs if job.serving is not None and job.serving.model == model), None)


def end_cycle(core: Core, now: float, loop: Loop, phase: CyclePhase, outcome: str) -> str:
    """End the current cycle in `phase`, cancel its jobs, and roll back its rollout if that has not settled.

    The labels of a failed or stopped cycle still count as new. Return `outcome`, the sentence that says how it ended.
    """
    for step in ("train", "export"):
        if (job := find_job(core, loop.user, loop.token(step))) is not None and job.state not in ENDED_STATES:
            core.cancel(now, job)
    if serving_job := serving_job_of(core, loop.file.model):
        rollout = _find_rollout(serving_job, loop)
        if rollout and not rollout.settled:
            with core.rollout_controller.edit_rollout(now, serving_job):
                rollout.roll_back(truncate_text(outcome))
    if phase in ("promoted", "rejected"):
        loop.used_label_counts = loop.used_label_counts | loop.pending_label_counts
    loop.pending_label_counts = {}
    loop.gating_label_counts = {}
    loop.cycle_file = None
    _update_cycle(core, loop, phase=phase, ended_at=now, outcome=truncate_text(outcome))
    return outcome


def _start_cycle_if_due(core: Core, now: float, loop: Loop) -> str:
    """Start a cycle if the triggers fire and nothing is in the way. Return the loop's status line."""
    file = loop.file
    serving_job = serving_job_of(core, loop.file.model)
    if serving_job is None or serving_job.serving is None or serving_job.state != RUNNING:
        return f"waits for a running job that serves {file.model}"
    check_may_submit(core, loop.user)
    check_label_gate(serving_job.serving)  # raises if the nodes cannot compare two versions on labelled requests
    labels = FleetLabels.from_reports(serving_job, core.node_table)
    # A label total that has gone down means that the node's store of captured requests was created anew.
    reset_nodes = [
        name
        for name, capture in labels.captures.items()
        if not capture.problem and capture.labels_total < loop.used_label_counts.get(name, 0)
    ]
    if reset_nodes:
        loop.used_label_counts |= dict.fromkeys(reset_nodes, 0)
        core.loops.write(loop)
    due, reason = check_triggers(now, loop, labels)
    if not due:
        return reason
    if serving_job.rollout is not None and not serving_job.rollout.settled:
        return f"waits for the rollout of {file.model}:{serving_job.rollout.new_version}"
    if same_name_job := live_job_named(core, file.model):
        return f"waits for the end of job {same_name_job.id}, which has the model's name"
    if awaits_first_reports(core, now):
        return "waits for the first reports of the nodes"
    if not (nodes := _training_nodes(core, file, labels)):
        return "none of the nodes that job.nodes.select admits has labelled examples"
    cycle_number = loop.cycles[-1].number + 1 if loop.cycles else 1
    cycle = Cycle(number=cycle_number, started_at=now, parent=serving_job.serving.active.version, reason=reason)
    loop.cycles.append(cycle)
    loop.pending_label_counts = {name: capture.labels_total for name, capture in labels.captures.items()}
    nodes_section = {**file.job.get("nodes", {}), "select": {"names": nodes}, "count": None}
    loop.cycle_file = replace(file, job={**file.job, "nodes": nodes_section})
    core.loops.write(loop)
    core.audit.record_change(now, loop.user, loop.token("begin"), "loop.cycle", f"{file.model} cycle={cycle_number}")
    return _advance_cycle(core, now, loop, cycle)


def _training_nodes(core: Core, file: LoopFile, labels: FleetLabels) -> list[str]:
    """Return the nodes that train in a new cycle; the list is empty if none has labelled training examples.

    `old_rows` is the fraction of each batch that comes from the original training data. If it is above 0, nodes without
    labels take part too, so that the model does not forget their data.
    """
    nodes = msgspec.convert(file.job.get("nodes", {}), Nodes)
    captures = labels.captures
    if nodes.select == Nodes().select:  # the loop file does not restrict the nodes
        names = list(captures)
    else:
        names = [node.node for node in node_selection.matching_nodes(nodes, core.node_table) if node.node in captures]
    labelled = [name for name in names if captures[name].labelled > captures[name].held_out]
    if not (labelled and file.old_rows):
        return labelled
    data = file.job.get("data", {})
    if not (is_from_sums(file.job.get("model", {})) and data.get("local")):
        return names
    # A model from sums is fitted afresh, so it would forget the data of the nodes that do not serve it.
    holders = [
        node.node
        for node in node_selection.matching_nodes(nodes, core.node_table)
        if is_available(node) and not node.exclusion_reason and data.get("name") in node.profile.datasets
    ]
    return sorted({*names, *holders})


def _advance_cycle(core: Core, now: float, loop: Loop, cycle: Cycle) -> str:
    """Take the next step of an open cycle, and return the loop's status line."""
    file = loop.cycle_file or loop.file
    serving_job = serving_job_of(core, loop.file.model)
    if cycle.phase != "gating" and now > cycle.started_at + file.timeout_s:
        raise JobFailed(f"it took longer than timeout_s; {core.loops.wait_reasons.get(file.model, cycle.phase)}")
    if cycle.phase == "training":
        return _advance_training(core, now, loop, cycle, file)
    if serving_job is None or (serving := serving_job.serving) is None or serving_job.state != RUNNING:
        return f"{file.model}:{cycle.version} waits for a running job that serves {file.model}"
    if (rollout := _find_rollout(serving_job, loop)) is not None:
        status_line = "; ".join(filter(None, (rollout_line(file.model, rollout), _cycle_loss(core, file, cycle))))
        if (worse_nodes := tuple(rollout.worse_nodes) or UNSET) != cycle.worse_nodes:
            _update_cycle(core, loop, worse_nodes=worse_nodes)
        if reason := _reason_to_make_way(core, now, loop, serving_job, rollout):
            with core.rollout_controller.edit_rollout(now, serving_job):
                rollout.rejected = True
                rollout.roll_back(reason)
            return rollout_line(file.model, rollout)
        if not rollout.settled:
            advice = rollout_advice(file.model, rollout) if rollout.stalled or rollout.awaits_labels else ""
            return "; ".join(filter(None, (status_line, advice)))
        if rollout.phase == "done":
            return end_cycle(core, now, loop, "promoted", status_line)
        return end_cycle(core, now, loop, "rejected" if rollout.rejected else "failed", status_line)
    if (active_version := serving.active.version) != cycle.parent:  # the parent is the version that was retrained
        phase: CyclePhase = "promoted" if active_version == cycle.version else "stopped"
        return end_cycle(core, now, loop, phase, f"an operator has chosen {file.model}:{active_version}")
    version = core.models.resolve(f"{file.model}:{cycle.version}")
    if wait_reason := _advance_export(core, now, loop, version, serving.active.export.precision):
        return wait_reason
    if serving.rollout is not None and not serving.rollout.settled:
        return f"{version.ref} waits for the rollout of {file.model}:{serving.rollout.new_version}"
    check_owner(core, loop.user, serving_job.id, serving_job.user)
    captures = FleetLabels.from_reports(serving_job, core.node_table).captures
    loop.gating_label_counts = {name: capture.labels_total for name, capture in captures.items()}
    _update_cycle(core, loop, phase="gating")
    # Every node is a canary: it compares both versions on its own labels before the switch.
    # `file.gate` says what the new version must achieve in that comparison.
    gate = replace(file.gate, promote="manual") if _cycle_loss(core, file, cycle) else file.gate
    policy = {"canary": 1.0, "labels": msgspec.to_builtins(gate)}
    reply = start_rollout(core, now, loop.user, loop.token("gate"), StartRollout(serving_job.id, version.ref, policy))
    return reply.line


def _cycle_loss(core: Core, file: LoopFile, cycle: Cycle) -> str | None:
    """Return what the cycle's version lacks of its parent. The gate's labels need not show that."""
    new, old = (core.models.get(file.model, number) for number in (cycle.version, cycle.parent))
    return lost_knowledge(new, old) if new and old else None


def _reason_to_make_way(core: Core, now: float, loop: Loop, serving_job: Job, rollout: Rollout) -> str | None:
    """Return why the cycle's version should be dropped in favour of a new cycle, or None if it is kept.

    That takes a trigger that fires again, on labels that came after the gate began. A version is kept all the same
    while it may be much better, or while it waits for the promotion that the loop file leaves to a person.
    """
    if rollout.awaits_labels and rollout.tested_nodes and is_gain_ruled_out(rollout.label_counts, LARGE_GAIN):
        problem = "it is not clearly better"
    elif rollout.awaits_promotion and (loop.cycle_file or loop.file).gate.promote == "auto":
        problem = "nobody has promoted it"
    else:
        return None
    seen_label_counts = loop.used_label_counts | loop.pending_label_counts | loop.gating_label_counts
    after_cycle = replace(loop, used_label_counts=seen_label_counts)
    is_due, _ = check_triggers(now, after_cycle, FleetLabels.from_reports(serving_job, core.node_table))
    if not is_due:
        return None
    return f"{problem}, and there are enough labels for a new cycle: {format_accuracies(rollout.label_counts)}"


def _advance_training(core: Core, now: float, loop: Loop, cycle: Cycle, file: LoopFile) -> str:
    """Submit the training job if it does not exist yet, and enter "exporting" once it has finished."""
    spec = file.cycle_job(f"{file.model}:{cycle.parent}", f"cycle {cycle.number} of its loop: {cycle.reason}")
    job = submit_once(core, now, loop.user, loop.token("train"), spec)
    if cycle.job != job.id:
        _update_cycle(core, loop, job=job.id)
    if job.state == CANCELLED:
        return end_cycle(core, now, loop, "rejected", f"job {job.id} was cancelled")
    status_line = _job_line(core, now, job)
    if job.state == FINISHED:  # its result is now the version `registered_as` in the model registry
        _update_cycle(core, loop, phase="exporting", version=job.registered_as)
    return status_line


def _advance_export(core: Core, now: float, loop: Loop, version: ModelVersion, precision: Precision) -> str | None:
    """Return what the export waits for, or None once it exists. Submit an export job if one is needed."""
    job = find_job(core, loop.user, loop.token("export"))
    # Once a node has taken over, asking for the export must not make the coordinator try it again.
    export = core.models.export(version, precision, start=job is None)
    if not isinstance(export, MissingExport):
        return None
    if precision in core.models.pending_exports(version):
        return export.reason
    if precision == "float32" and not needs_torch(version):
        raise JobFailed(export.reason)
    if job is None:
        spec = export_job_spec(version, precision)
        spec["nodes"]["select"] = (loop.cycle_file or loop.file).job["nodes"]["select"]
        job = submit_once(core, now, loop.user, loop.token("export"), spec)
    if job.state == FINISHED:
        raise JobFailed(f"job {job.id} gave no usable export: {version.failed.get(precision, export.reason)}")
    return _job_line(core, now, job)


def _job_line(core: Core, now: float, job: Job) -> str:
    """Return the job's status line. Raise JobFailed if the job has failed or was cancelled."""
    if job.state in (FAILED, CANCELLED):
        raise JobFailed(f"job {job.id}: {job.reason or job.state}")
    return job_line(core, now, job)


def _find_rollout(serving_job: Job, loop: Loop) -> Rollout | None:
    """Return the serving job's rollout if the current cycle started it, and otherwise None."""
    rollout = serving_job.rollout
    return rollout if rollout is not None and rollout.request_id == loop.token("gate") else None


def _update_cycle(core: Core, loop: Loop, **fields: Any) -> None:
    loop.cycles[-1] = replace(loop.cycles[-1], **fields)
    core.loops.write(loop)
