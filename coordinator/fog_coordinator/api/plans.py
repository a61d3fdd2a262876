"""Plans as a person reads them: the dry run of a job, and what was predicted beside what was measured. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.plans import DryRun, Measured, PlannedTask, PlanPart, PlanReport, PlanShown, StepBytes
from fog_common.wire.api.states import FINISHED
from fog_common.wire.facts import NodeLink
from fog_coordinator.api.row_movement import row_places
from fog_coordinator.api.usage import RoundSums
from fog_coordinator.core import Core
from fog_coordinator.jobs import admission
from fog_coordinator.jobs.version_pinning import pin
from fog_coordinator.placement import by_cost
from fog_coordinator.placement.auto_tree import explain_tree
from fog_coordinator.placement.disk_space import disk_need
from fog_coordinator.placement.eligible import TaskNeeds, eligible, occupied, where_of
from fog_coordinator.placement.row_consent import rows_stay
from fog_coordinator.placement.tree import heads_with_data
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import free_tasks
from fog_coordinator.planning.planner import Plan
from fog_coordinator.planning.training_cost import compute_s
from fog_coordinator.serving.lifecycle import check_service
from fog_coordinator.serving.segment_nodes import HelperPool
from fog_coordinator.serving.versions import cutting_of
from fog_coordinator.state.jobs.history import History
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import merged
from fog_learning.compression.auto.chooser import SchemeChooser
from fog_learning.core.costs.traffic import Count
from fog_learning.core.method import Method
from fog_learning.data.known import known_value_bytes
from fog_learning.job.node_profile import Place
from fog_learning.job.sections import JobFile, Placing
from fog_learning.protocols.rounds.local_steps import steps_in
from fog_learning.validation.job_reader import resolve_method


def planned_codecs(job: Job, file: JobFile, registry: Registry) -> tuple[str, ...]:
    """Sentences for a person; () for any other job, or if the costs of the job's model are not known here."""
    chooser, seats = SchemeChooser.of(file), [seat for seat in job.seats if seat.slot >= 0]
    if chooser is None or not seats:
        return ()
    try:
        chooser.values, training = planner.model_of(file).parameters, planner.ways(file, len(seats))[0].cycle[0]
    except ConfigError:
        return ()
    if not chooser.values:
        return ()
    for seat in seats:
        node = registry.get(seat.node)
        place = Place(seat.node, node.facts if node is not None else None)
        chooser.meet(replace(seat.peer(), link=NodeLink.of(place.known)))
        chooser.slots[seat.slot].gauge.busy = [compute_s(training, place)]
    chooser.place()
    return tuple(chooser.lines(chooser.slots))


MOST_TRIED: Final = 100
"""Entries of a serving job whose helpers a dry run chooses."""


def dry_run(core: Core, now: float, spec: Mapping[str, Any]) -> DryRun:
    """The body of `job.plan`: what the coordinator would do with this job now. ConfigError, or Refused if nothing could run it."""
    file, method = core.check(spec)
    planner.check(file, method)
    file, _ = pin(file, method, core.models)
    serving = check_service(file, core.book, core.models, core.registry) if method.serves else None
    job = admission.trial(file, method, core.registry, serving=serving)
    if job.why:
        raise Refused(f"it could not run now: {job.why}")
    faster = _with_placement(core, job) if job.plan is not None and file.placement is None else None
    helped = _with_helpers(job, file, method, core.registry)
    busy = {} if job.serves else occupied(core.book.jobs, core.rules)
    return DryRun(
        now=now,
        name=file.name,
        method=method.name,
        objective=(file.placement or Placing()).objective,
        automatic=planner.is_automatic(file) or file.topology == "auto",
        rounds=job.rounds,
        tasks=tuple(PlannedTask(task=seat.task, role=seat.role, node=seat.node, tier=seat.tier, site=seat.site) for seat in job.seats),
        choice=None if job.plan is None else plan_body(job.plan, job.rounds),
        runner_up=None if job.runner_up is None else plan_body(job.runner_up, job.rounds),
        with_placement=None if faster is None else plan_body(faster, job.rounds),
        waits_for=tuple(sorted({busy[seat.node] for seat in job.seats if seat.node in busy})),
        unknown=tuple(sorted({seat.node for seat in job.seats if core.registry.get(seat.node) is None})),
        note=helped or _note(job),
        heads_with_data=heads_with_data(job) or "",
        rows_stay=rows_stay(job, core.registry),
        rows=row_places(job, file, core.registry) if file.data.arrive is not None else (),
        codecs=planned_codecs(job, file, core.registry),
        memory_bytes=dict(job.needs),
        checkpoint_bytes=disk_need(job).checkpoints,
        waiting_bytes=disk_need(job).updates,
        tree=explain_tree(job, file, core.registry),
    )


def _with_helpers(job: Job, file: JobFile, method: Method, registry: Registry) -> str:
    """Seat the helpers of a serving job with a cut; returns its note, or '' for any other job."""
    if (cutting := cutting_of(file)) is None or not cutting.plan.is_cut:
        return ""
    pool, lacks = HelperPool(job, file, method, registry), []
    for entry in filter(None, map(registry.get, job.roster[:MOST_TRIED])):
        helpers = pool.shortlist(entry, (), cutting.plan.helpers)
        pool.users.update(map(pool.task_on, helpers))
        for node in (node for node in helpers if not job.seating.on(node.node)):
            job.seating.append(pool.new_seat(node))
        if len(helpers) < max(1, len(cutting.plan.cuts)):
            lacks.append((entry.node, pool.why_few(entry)))
    few = f"; too few nodes behind {'; '.join(merged(lacks)[:3])}" if lacks else ""
    return (
        f"serves {job.spec['model']['registry']} until it is stopped; the chain of each entry node is chosen once the nodes have measured "
        f"blocks and links{few}"
    )


def _note(job: Job) -> str:
    if job.serves:
        more = "" if job.serving is not None else " and room for two versions, whose size is known after the export"
        return f"serves {job.spec['model']['registry']} until it is stopped; each node keeps {job.serving_bytes() / 1e6:.0f} MB for it{more}"
    if job.spec.get("topology") == "auto":
        return "the tree is chosen from the links"
    return "" if job.plan is not None else f"the costs of {job.method} on this model are not known here: tasks are placed by tier"


def _with_placement(core: Core, job: Job) -> Plan | None:
    """The plan that a `placement` section would choose, if it is faster than the job's."""
    file, method = core.check({**job.spec, "placement": {}})
    tasks = free_tasks(file, method)
    open_to = {task.task: eligible(core.registry, TaskNeeds(task.role.name, "free", where=where_of(file, task.role.name)), job, {}) for task in tasks}
    try:
        found = by_cost.choose(file, method, tasks, job.roster, {node.node: node for node in core.registry}, open_to, job.needs)
    except ConfigError:
        return None
    return found.plan if found.plan is not None and job.plan is not None and found.plan.seconds < job.plan.seconds else None


def plan_body(plan: Plan, rounds: int) -> PlanShown:
    return PlanShown(
        title=plan.title,
        settings=dict(plan.settings),
        places=dict(plan.places),
        step_s=plan.seconds,
        step_bytes=plan.bytes,
        step_joules=plan.joules,
        round_steps=plan.round_steps,
        total_s=plan.seconds * plan.round_steps * rounds,
        value=plan.value,
        parts=tuple(PlanPart(what=what, seconds=seconds) for what, seconds in plan.parts),
        guessed=plan.guessed,
        assumed=plan.assumed,
        messaging_s=plan.messaging_s,
    )


def report(job: Job, history: History, sums: Mapping[int, RoundSums]) -> PlanReport | None:
    """Predicted and measured; None for a job whose costs are not known."""
    if job.plan is None:
        return None
    measured = measure(job, history, sums)
    return PlanReport(
        predicted=plan_body(job.plan, job.rounds),
        runner_up=None if job.runner_up is None else plan_body(job.runner_up, job.rounds),
        measured=measured,
        error=None if measured is None or not measured.step_s else (job.plan.seconds - measured.step_s) / measured.step_s,
    )


def measure(job: Job, history: History, sums: Mapping[int, RoundSums] = {}) -> Measured | None:
    """Of one training step, over all closed rounds but the first one or two, in which everything begins. None until two rounds are closed.

    sums: of the rounds; without them only the time is known. Joules include the boards at rest, as those of a prediction do.
    """
    rounds = history.after(0)
    if len(rounds) < 2 or job.plan is None:
        return None
    first, last = rounds[1 if len(rounds) > 3 else 0], rounds[-1]  # the first evaluation loads its rows during the second round
    usual = job.plan.round_steps

    def between(start: int, end: int) -> int:
        return usual * (end - start) + sum(steps_in(each.record, usual) - usual for each in rounds if start < each.record.round <= end)

    steps = between(first.record.round, last.record.round)
    if steps <= 0:
        return None
    sent: float | None = None
    joules: float | None = None
    seconds = (last.record.closed_at - first.record.closed_at) / steps
    known = [number for number, each in sums.items() if each.counted != "pending"]
    if len(known) > 1:
        start, end, counted = sums[known[0]], sums[known[-1]], between(known[0], known[-1])
        sent = (end.bytes - start.bytes) / counted
        if start.joules is not None and end.joules is not None and last.record.closed_at:
            joules = (end.joules - start.joules) / counted + (job.energy().idle or 0.0) / last.record.closed_at * seconds
    return Measured(step_s=seconds, steps=float(steps), step_bytes=sent, step_joules=joules)


def step_bytes(job: Job, file: JobFile, records: Sequence[RoundRecord]) -> StepBytes | None:
    """Bytes of a training step by formula beside those measured; None where the method has no formula or a fact of model or data is not
    known here. Measured once the job is finished: before, some bytes are still to be reported.

    error: (measured - formula) / formula; tensors: of what was measured, the tensors alone.
    """
    if (count := _by_formula(job, file, records)) is None:
        return None
    paper, compared = count.paper and count.paper / count.steps, {title: sent / count.steps for title, sent in count.compared.items()}
    body = StepBytes(steps=count.steps, formula=count.formula / count.steps, paper=paper, step=count.step, compared=compared)
    if job.state != FINISHED:
        return body
    measured = job.sent().payload
    error = (measured - count.formula) / count.formula if count.formula else None
    return replace(body, measured=measured / count.steps, tensors=job.ideal_bytes() / count.steps, error=error)


def dense_bytes(job: Job, file: JobFile, records: Sequence[RoundRecord]) -> float | None:
    """As ByteParts.dense."""
    count = _by_formula(job, replace(file, compression=None), records) if file.compression is not None and job.state == FINISHED else None
    return None if count is None else count.formula


def _by_formula(job: Job, file: JobFile, records: Sequence[RoundRecord]) -> Count | None:
    if not records or planner.is_measured(file):
        return None
    fixed = replace(file, method={**file.method, **job.settled})
    method, plan = resolve_method(fixed)
    if method.traffic is None:
        return None
    try:
        return method.traffic(fixed, plan, planner.model_of(fixed), records, known_value_bytes(file.data.name))
    except ConfigError:
        return None
