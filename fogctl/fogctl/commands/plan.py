"""`fogctl plan` shows where a job's tasks would run and what a training step would cost, without submitting it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from fog_common.grouping import grouped
from fog_common.wire.api.plans import DryRun, PlannedReplicas, PlannedTask
from fog_common.wire.text import format_duration, format_list
from fog_learning.job.objectives import OBJECTIVES
from fog_learning.job.sums import is_from_sums
from fogctl.jobfile import NameOption, SetOption, add_working_directory_to_path, read_job_spec
from fogctl.session import Session, argument, option
from fogctl.show.chain import chain_lines
from fogctl.show.output import format_bytes, format_step_time, format_table
from fogctl.show.row_movement import planned_movement_lines

MAX_NODES_NAMED: Final = 6
MEASUREMENT_TITLES: Final = {
    "flops": "speed",
    "op_s": "speed",
    "rtt_s": "round trip",
    "bytes_s": "link rate",
    "message_s": "message cost",
}
"""Maps the name of a node's measurement to the words that the user sees."""
EPILOG: Final = (
    "What the job's `placement.objective` minimises: "
    f"{'; '.join(f'{objective.name}: {objective.help}' for objective in OBJECTIVES.values())}."
)


def plan(
    session: Session,
    file: Path = argument("JOB", "The job file."),
    name: NameOption = None,
    sets: SetOption = None,
    allow_model: list[str] | None = option(
        None, "Let this Python module's code run here, to measure the model.", "MODULE"
    ),
) -> None:
    """Show where the coordinator would place a job's tasks now, without submitting it.

    The plan includes the predicted cost of a training step and the second-best placement.
    """
    from foglearn import submission

    session.allow_plugin_methods()
    spec = read_job_spec(file, name=name, overrides=sets)
    if allow_model:
        add_working_directory_to_path()
    with session.client() as client:
        reply = submission.plan(client, spec, session.out.note, allow_model or ())
    lines = _plan_lines(reply, takes_steps=not is_from_sums(spec.get("model") or {}))
    session.out.result(reply, [*lines, *(f"  {line}" for line in planned_movement_lines(spec, reply))])


def _plan_lines(reply: DryRun, takes_steps: bool = True) -> Iterator[str]:
    """Yield the lines to print.

    `reply.choice` is the best placement with its predicted costs. `reply.automatic` says that the job lets the
    coordinator choose by cost.
    """
    criterion = f"by {reply.objective}" if reply.automatic else "by tier (no `placement` section)"
    yield f"{reply.name} ({reply.method})" + (f", placed {criterion}" if reply.choice else f": {reply.note}")
    yield from format_table(("task", "nodes", "tier", "site"), [*_task_rows(reply.tasks)], indent="  ")
    if reply.waits_for:  # other jobs
        yield f"  it would wait for {', '.join(reply.waits_for)}"
    if reply.unknown:  # nodes that the job needs
        yield (
            f"  it would wait for {', '.join(reply.unknown)}, which the coordinator does not know: "
            "see `fogctl node list`"
        )
    yield from (f"  {line}" for line in reply.tree)  # sentences on an automatically chosen aggregation tree
    if reply.heads_with_data:  # a sentence on aggregating nodes that also train
        yield f"  {reply.heads_with_data}"
    for refusal in reply.rows_stay:  # the job would move samples between nodes, but these moves are not allowed
        unnamed_count = refusal.count - len(refusal.receivers)
        others = f" and {unnamed_count} more" if unnamed_count > 0 else ""
        yield f"  samples of {refusal.sender} do not go to {', '.join(refusal.receivers)}{others}: {refusal.why}"
    if reply.chain is not None:
        yield from (f"  {line}" for line in chain_lines(reply.chain))
    elif reply.memory_bytes:
        memory_texts = [f"{role} {memory_bytes / 1e6:.0f} MB" for role, memory_bytes in reply.memory_bytes.items()]
        yield f"  memory: {', '.join(memory_texts)}"
    if reply.checkpoint_bytes:  # known only for a large model
        pending_updates_text = (
            f", and up to {reply.waiting_bytes / 1e6:.0f} MB more on the server for updates"
            if reply.waiting_bytes
            else ""
        )
        yield (
            "  disk: "
            f"{reply.checkpoint_bytes / 1e6:.0f} MB each on the server and its replica holder{pending_updates_text}"
        )
    if reply.replicas is not None:
        yield from (f"  {line}" for line in _replica_lines(reply.replicas, reply.rounds))
    yield from (f"  note: {note}" for note in reply.notes)
    if reply.limit:
        yield f"  {reply.limit.text}"
    if reply.codecs:
        yield "  compression chosen from the announced links; the job measures them and may choose again:"
        yield from (f"    {line}" for line in reply.codecs)
    if reply.choice is None or not takes_steps:  # the costs are modelled for a training step, and not for every method
        return
    plans = [("choice", reply.choice)]
    if reply.runner_up is not None:
        plans.append(("runner-up", reply.runner_up))
    columns = ("modelled", "time per step", "bytes per step", "J per step, with idle", f"all {reply.rounds} rounds")
    rows = [
        (
            name,
            format_step_time(placement.step_s),
            format_bytes(placement.step_bytes),
            f"{placement.step_joules:.3g}",
            format_duration(placement.total_s),
        )
        for name, placement in plans
    ]
    yield ""
    yield from (f"  {name}: {placement.title}" for name, placement in plans)
    yield from format_table(columns, rows, indent="  ")
    yield "  in each step: " + ", ".join(f"{part.what} {format_step_time(part.seconds)}" for part in reply.choice.parts)
    if reply.choice.dominated_by_messaging:
        yield (
            f"  dominated by messaging: a step takes {format_step_time(reply.choice.messaging_s)} even with empty "
            "messages, so its time is a rough figure"
        )
    if (faster := reply.with_placement) is not None:  # a plan that a `placement` section would allow
        saved_percent = 100 * (1 - faster.step_s / reply.choice.step_s)
        if saved_percent >= 1:
            yield (
                "  hint: `placement: {objective: latency}` in the job file "
                f"would save {saved_percent:.0f} % of the time ({faster.title})"
            )
    if reply.choice.guessed:
        yield f"  not measured yet, guessed by tier: {_guessed_values_text(reply.choice.guessed)}"
    if reply.choice.assumed:  # power figures that are not configured
        yield "  energy is based on assumed figures (set your own under `energy:` in the agent's configuration):"
        yield from (f"    {assumption}" for assumption in reply.choice.assumed)


def _replica_lines(replicas: PlannedReplicas, rounds: int) -> tuple[str, ...]:
    """Return a line on the traffic of the replicas, and one on what they protect."""
    if replicas.replica_bytes is None:
        return (
            "replicas: planned once a node has measured the model; `fogctl job logs` names large ones and their pace",
        )
    size, holder, rounds_apart = format_bytes(replicas.replica_bytes), replicas.holder, replicas.rounds_apart
    loss, disk, whose = "no reported round", f"on {replicas.node}", "its"
    if replicas.chain_holders:
        holder = format_list(sorted(set(replicas.chain_holders.values())))
        disk, whose = f"under {format_list(list(replicas.chain_holders))}", "the job's"
    if not holder or rounds_apart is None:
        traffic, loss = f"none, because no other node could take over {replicas.task} ({size})", "all rounds"
    elif replicas.traffic_share is None:
        traffic = f"{size} to {holder}, which has no data, as often as its link allows"
    elif rounds_apart > rounds:
        traffic, loss = f"none, because {holder} could afford {size} only every {rounds_apart} rounds", "all rounds"
    else:
        pace = "in every round" if rounds_apart == 1 else f"every {rounds_apart} rounds"
        traffic = f"{size} to {holder} {pace}, {100 * replicas.traffic_share:.0f} % of {whose} traffic"
        if rounds_apart > 1:
            loss = f"up to {rounds_apart} rounds"
    return f"replicas: {traffic}", f"a lost disk {disk} would cost {loss}"


def _guessed_values_text(guessed: Sequence[str]) -> str:
    """Group the nodes by the measurements that had to be guessed for them.

    For example, 'pi-1: flops, rtt_s' and 'pi-2: flops, rtt_s' become 'speed, round trip of pi-1, pi-2'.
    """
    nodes_by_measurements: dict[str, list[str]] = {}
    for text in guessed:
        node, _, measurement_names = text.partition(": ")
        unique_titles = dict.fromkeys(MEASUREMENT_TITLES.get(name, name) for name in measurement_names.split(", "))
        nodes_by_measurements.setdefault(", ".join(unique_titles), []).append(node)
    return "; ".join(
        f"{measurements} of {format_list(names, MAX_NODES_NAMED)}"
        for measurements, names in nodes_by_measurements.items()
    )


def _task_rows(tasks: Sequence[PlannedTask]) -> Iterator[tuple[str, ...]]:
    """Yield one table row for each role, which sums up that role's tasks."""
    for role, role_tasks in grouped((task.role, task) for task in tasks).items():
        label = role if len(role_tasks) == 1 else f"{role} x {len(role_tasks)}"
        node_list = format_list([task.node for task in role_tasks], MAX_NODES_NAMED)
        tiers = ", ".join(sorted({task.tier for task in role_tasks}))
        sites = ", ".join(sorted({task.site for task in role_tasks}))
        yield label, node_list, tiers, sites
