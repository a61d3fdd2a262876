"""Reports to operators on placement plans: the dry run of a job, and its predicted costs beside the measured ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.plans import (
    DryRun,
    MeasuredStepCosts,
    PlanInfo,
    PlannedReplicas,
    PlannedTask,
    PlanReport,
    StepBytes,
    StepTimePart,
)
from fog_common.wire.api.states import FINISHED
from fog_common.wire.control.preflight_findings import BlockReport
from fog_common.wire.text import format_list
from fog_coordinator.api.chains import chain_of
from fog_coordinator.api.round_limit import modelled_round
from fog_coordinator.api.row_movement import row_node_profiles
from fog_coordinator.api.usage import RoundSums
from fog_coordinator.core import Core
from fog_coordinator.jobs import admission
from fog_coordinator.jobs.version_pinning import pin_versions
from fog_coordinator.moves.replica_holders import planned_holders
from fog_coordinator.placement import by_cost
from fog_coordinator.placement.auto_tree import explain_tree
from fog_coordinator.placement.disk_space import disk_requirement
from fog_coordinator.placement.eligible import TaskNeeds, constraints_of, eligible_nodes, occupied_nodes
from fog_coordinator.placement.oversize import oversize_reason
from fog_coordinator.placement.replica_costs import replica_cost
from fog_coordinator.placement.row_consent import row_move_refusals
from fog_coordinator.placement.tree import heads_with_data_warning
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import free_tasks, with_settings
from fog_coordinator.planning.planner import PlacementPlan
from fog_coordinator.serving.chain_proposal import choose_chains, misfit_reason
from fog_coordinator.serving.lifecycle import check_serving_job
from fog_coordinator.state.jobs.history import RoundHistory
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_notes import choice_notes
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import merge_problems
from fog_learning.core.costs.traffic import TrafficEstimate
from fog_learning.core.method import Method
from fog_learning.data.known import known_value_bytes
from fog_learning.job.sections import JobFile, PlacementSection, job_spec
from fog_learning.models import is_custom_model
from fog_learning.protocols.rounds.local_steps import local_steps_of
from fog_learning.validation.job_reader import resolve_method

MAX_SPEC_BYTES: Final = 64 * 1024


def checked_job(core: Core, spec: Mapping[str, Any]) -> tuple[JobFile, Method]:
    """Parse a job that is to be planned or submitted, or raise ConfigError."""
    if len(msgspec.msgpack.encode(spec)) > MAX_SPEC_BYTES:
        raise ConfigError(f"spec: larger than {MAX_SPEC_BYTES // 1024} KiB: too large for a job file")
    file, method = core.check_job(spec)
    planner.check_plannable(file, method)
    return file, method


def dry_run(core: Core, now: float, spec: Mapping[str, Any], blocks: tuple[BlockReport, ...] = ()) -> DryRun:
    """Return what the coordinator would do with this job now, without submitting it.

    `blocks` is what the client has measured of the job's module.

    Raises:
        ConfigError: The job file is invalid.
        Refused: The fleet could not run the job now.
        StillPlanning: The search goes on in the background.
    """
    file, method = checked_job(core, spec)
    file, _ = pin_versions(file, method, core.models)  # resolves references to the model registry
    serving = check_serving_job(file, core.job_table, core.models, core.node_table) if method.serves else None
    blocks = (blocks or _blocks_of_earlier_job(core, file)) if is_custom_model(file.model) else ()
    if reason := oversize_reason(file, method, blocks, core.node_table):
        raise Refused(reason if method.gives_exports else reason + _proposed_chain(core, file, blocks))
    job = admission.dry_run(file, method, core.node_table, serving=serving, blocks=blocks)
    if reason := misfit_reason(now, job, file, method, core.node_table, core.models):
        raise Refused(reason)
    if job.reason:
        raise Refused(f"it could not run now: {job.reason}")
    if job.pace.keys:
        file, method = core.check_job(job.spec)
    faster_plan = _faster_plan_by_placement(core, job) if job.plan is not None and file.placement is None else None
    chains = choose_chains(now, job, file, method, core.node_table)
    busy_nodes = {} if job.serves else occupied_nodes(core.job_table.jobs, core.rules)
    disk = disk_requirement(job)
    limit, codecs = modelled_round(job, file, core.node_table)
    return DryRun(
        now=now,
        name=file.name,
        method=method.name,
        objective=(file.placement or PlacementSection()).objective,
        automatic=planner.is_automatic(file) or file.topology == "auto",
        rounds=job.rounds,
        tasks=msgspec.convert(job.assignments, tuple[PlannedTask, ...], from_attributes=True),
        choice=plan_info(job.plan, job.rounds) if job.plan else None,
        runner_up=plan_info(job.runner_up, job.rounds) if job.runner_up else None,
        with_placement=plan_info(faster_plan, job.rounds) if faster_plan else None,
        waits_for=tuple(
            sorted({busy_nodes[assignment.node] for assignment in job.assignments if assignment.node in busy_nodes})
        ),
        unknown=tuple(
            sorted({assignment.node for assignment in job.assignments if core.node_table.get(assignment.node) is None})
        ),
        note=_dry_run_note(job, merge_problems((node, reason or chain) for node, (chain, reason) in chains.items())),
        heads_with_data=heads_with_data_warning(job) or "",
        rows_stay=row_move_refusals(job, core.node_table),
        rows=row_node_profiles(job, file, core.node_table) if file.data.arrive is not None else (),
        codecs=codecs,
        limit=limit,
        notes=choice_notes(job),
        memory_bytes=job.memory_needs or planner.estimate_memory(file, method, blocks),
        chain=chain_of(core, job, file),
        checkpoint_bytes=disk.checkpoint_bytes,
        waiting_bytes=disk.update_bytes,
        tree=explain_tree(job, file, core.node_table),
        replicas=_planned_replicas(job, core.node_table, busy_nodes),
    )


def _proposed_chain(core: Core, file: JobFile, blocks: tuple[BlockReport, ...]) -> str:
    """Say what `cut: auto` would give, as the end of a sentence that proposes it."""
    if is_custom_model(file.model) and len(blocks) < 2:  # a node reports a model that is not cut as one block
        return ""
    try:
        file, method = checked_job(core, job_spec(file) | {"method": {"name": "fcddt", "cut": "auto"}})
    except ConfigError as error:
        return f", after mending this: {error}"
    job = admission.dry_run(file, method, core.node_table, blocks=blocks)
    if (chain := chain_of(core, job, file)) is None:
        return f", though no chain fits now: {job.reason}"
    return ", which gives " + ", ".join(
        f"{part.span} on {format_list([each.node for each in part.nodes], 3)} ({part.memory_bytes / 1e6:.0f} MB)"
        for part in chain.parts
    )


def _blocks_of_earlier_job(core: Core, file: JobFile) -> tuple[BlockReport, ...]:
    """Return what a node has measured in the newest job with the same model and method, if there is one."""
    spec = job_spec(file)
    earlier_jobs = [
        job
        for job in core.job_table.jobs
        if job.blocks and all(job.spec.get(section) == spec.get(section) for section in ("model", "method", "data"))
    ]
    return max(earlier_jobs, key=lambda job: job.order).blocks if earlier_jobs else ()


def _planned_replicas(job: Job, node_table: NodeTable, busy_nodes: Mapping[str, str]) -> PlannedReplicas | None:
    root = job.root_assignment
    if root is None or not job.cuts_model:
        return None
    replicas = PlannedReplicas(task=root.task, node=root.node)
    if (cost := replica_cost(job)) is None:
        return replicas
    holders = planned_holders(job, node_table, busy_nodes)
    holder = holders.get(root.task, "") if len(holders) == len(job.assignment_index.stateful) else ""
    replicas = replace(replicas, holder=holder, replica_bytes=cost.replica_bytes, rounds_apart=1 if holder else None)
    if job.is_chain and holder:
        replicas = replace(replicas, chain_holders=holders)
    elif holder not in job.roster:
        return replicas
    share = cost.replica_bytes / (cost.replica_bytes + cost.rounds_apart * cost.round_bytes)
    return replace(replicas, rounds_apart=cost.rounds_apart, traffic_share=share)


def _dry_run_note(job: Job, chain_notes: list[str]) -> str:
    if job.serves or chain_notes:
        serves = f"serves {job.spec['model']['registry']} until it is stopped"
        if chain_notes:
            return f"{serves}; at first {'; '.join(chain_notes[:3])}"
        if job.serving is None:
            memory = f"{job.serving_bytes() / 1e6:.0f} MB for it and room for the model, whose size is known after the export"
        else:
            needs = [job.serving_need(node) for node in job.roster or [""]]
            largest = max(needs, key=lambda need: need.alone_bytes)
            memory = f"{largest.alone_bytes / 1e6:.0f} MB for it"
            if shared_bytes := sum(largest.shared.values()):
                memory += f", of which other built-in models can share {shared_bytes / 1e6:.0f} MB"
        return f"{serves}; each node keeps {memory}"
    if job.spec.get("topology") == "auto":
        return "the tree is chosen from the links"
    if job.plan is not None:
        return ""
    return f"the costs of {job.method} on this model are not known here: tasks are placed by tier"


def _faster_plan_by_placement(core: Core, job: Job) -> PlacementPlan | None:
    """Return the plan that a `placement` section would choose, or None unless it is faster than the job's."""
    file, method = core.check_job({**job.spec, "placement": {}})
    tasks = free_tasks(file, method)
    candidates = {
        task.task: eligible_nodes(
            core.node_table,
            TaskNeeds(task.role.name, "free", constraints=constraints_of(file, task.role.name)),
            job,
            {},
        )
        for task in tasks
    }
    try:
        choice = by_cost.choose_placement(
            file,
            method,
            tasks,
            job.roster,
            {node.node: node for node in core.node_table},
            candidates,
            job.memory_needs,
            block_reports=job.blocks,
            search=partial(core.node_table.search, job.id),
        )
    except ConfigError:
        return None
    return choice.plan if choice.plan and job.plan and choice.plan.seconds < job.plan.seconds else None


def plan_info(plan: PlacementPlan, rounds: int) -> PlanInfo:
    """Convert a plan to the API's form.

    `guessed` lists the node properties that have not been measured, and `assumed` the energy parameters that have not
    been configured.
    """
    return PlanInfo(
        title=plan.title,
        settings=dict(plan.settings),
        places=dict(plan.node_by_task),
        step_s=plan.seconds,
        step_bytes=plan.bytes,
        step_joules=plan.joules,
        round_steps=plan.round_steps,
        total_s=plan.seconds * plan.round_steps * rounds,
        value=plan.objective_value,
        parts=tuple(StepTimePart(what=activity, seconds=seconds) for activity, seconds in plan.phase_seconds),
        guessed=plan.unmeasured,
        assumed=plan.assumed_energy,
        messaging_s=plan.messaging_s,
    )


def plan_report(job: Job, history: RoundHistory, sums: Mapping[int, RoundSums]) -> PlanReport | None:
    """Return the predicted and the measured costs, or None for a job whose costs are not known."""
    if job.plan is None:
        return None
    measured = measure_step_costs(job, history, sums)
    step_s = measured.step_s if measured else None
    return PlanReport(
        predicted=plan_info(job.plan, job.rounds),
        runner_up=plan_info(job.runner_up, job.rounds) if job.runner_up else None,
        measured=measured,
        error=(job.plan.seconds - step_s) / step_s if step_s else None,
    )


def measure_step_costs(job: Job, history: RoundHistory, sums: Mapping[int, RoundSums] = {}) -> MeasuredStepCosts | None:
    """Return the measured costs of one training step, or None until two rounds are closed.

    The first one or two rounds are left out as warm-up. `sums` holds the job's cumulative bytes and joules at each
    round; without it only the time is known. The joules include the nodes' idle power, as a prediction's do.
    """
    rounds = history.records
    if len(rounds) < 2 or job.plan is None:
        return None
    # The first evaluation loads its data during the second round.
    first = rounds[1] if len(rounds) > 3 else rounds[0]
    last = rounds[-1]
    default_steps = job.plan.round_steps

    def steps_between(start: int, end: int) -> int:
        extra_steps = sum(
            local_steps_of(record, default_steps) - default_steps for record in rounds if start < record.round <= end
        )
        return default_steps * (end - start) + extra_steps

    steps = steps_between(first.round, last.round)
    if steps <= 0:
        return None
    sent_bytes: float | None = None
    joules: float | None = None
    seconds = (last.closed_at - first.closed_at) / steps
    # A round is "pending" while some nodes' reports of their usage are outstanding.
    complete_rounds = [round_number for round_number, usage in sums.items() if usage.counted != "pending"]
    if len(complete_rounds) > 1:
        start, end = sums[complete_rounds[0]], sums[complete_rounds[-1]]
        counted_steps = steps_between(complete_rounds[0], complete_rounds[-1])
        sent_bytes = (end.bytes - start.bytes) / counted_steps
        if start.joules is not None and end.joules is not None and last.closed_at:
            work_joules = (end.joules - start.joules) / counted_steps
            # `closed_at` is on the job's own clock, so it is also the time that the job has run.
            idle_watts = (job.energy().idle or 0.0) / last.closed_at
            joules = work_joules + idle_watts * seconds
    return MeasuredStepCosts(step_s=seconds, steps=float(steps), step_bytes=sent_bytes, step_joules=joules)


def step_bytes(job: Job, file: JobFile, records: Sequence[RoundRecord]) -> StepBytes | None:
    """Return the bytes of a training step according to the method's formula, beside the measured ones.

    Return None if the job takes no steps, its method has no formula, or a fact about the model or data is unknown.
    The measured fields are set only once the job has finished, when all bytes have been reported. `error` is
    (measured - formula) / formula, and `tensors` is the part of the measured bytes that tensors take. `paper` is the
    bytes as the paper that introduced the method counts them.
    """
    if file.fits_from_sums or (traffic := _predicted_traffic(job, file, records)) is None:
        return None
    paper_bytes = traffic.paper_bytes and traffic.paper_bytes / traffic.steps
    compared = {title: sent / traffic.steps for title, sent in traffic.comparison_bytes.items()}
    calculated = StepBytes(
        steps=traffic.steps,
        formula=traffic.formula_bytes / traffic.steps,
        paper=paper_bytes,
        step=traffic.step_name,
        compared=compared,
    )
    if job.state != FINISHED:
        return calculated
    measured = job.sent_bytes().payload
    error = (measured - traffic.formula_bytes) / traffic.formula_bytes if traffic.formula_bytes else None
    return replace(
        calculated, measured=measured / traffic.steps, tensors=job.ideal_bytes() / traffic.steps, error=error
    )


def dense_bytes(job: Job, file: JobFile, records: Sequence[RoundRecord]) -> float | None:
    """Return what a finished job with compression would have sent without it, or None. See `BytesByUse.dense`."""
    if file.compression is None or job.state != FINISHED:
        return None
    traffic = _predicted_traffic(job, replace(file, stated_compression=None), records)
    return None if traffic is None else traffic.formula_bytes


def _predicted_traffic(job: Job, file: JobFile, records: Sequence[RoundRecord]) -> TrafficEstimate | None:
    if not records or planner.needs_measurement(file):
        return None
    planned_file = with_settings(file, job.planned_settings)
    method, method_settings = resolve_method(planned_file)
    if method.traffic is None:
        return None
    try:
        return method.traffic(
            planned_file,
            method_settings,
            planner.model_spec_of(planned_file),
            records,
            known_value_bytes(file.data.name),
        )
    except ConfigError:
        return None
