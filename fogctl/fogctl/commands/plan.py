"""`fogctl plan`: show the placement of a job and the cost of a step, without a submit."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from fog_common.wire.api.plans import DryRun, PlannedTask
from fog_common.wire.text import listed
from fog_learning.job.objectives import OBJECTIVES
from fogctl.jobfile import NameOption, SetOption, read_spec
from fogctl.session import Session
from fogctl.show.output import duration, listing, size, step_time
from fogctl.show.row_movement import planned_lines

NODES_NAMED: Final = 6
FIGURES: Final = {"flops": "speed", "op_s": "speed", "rtt_s": "round trip", "bytes_s": "link rate", "message_s": "message cost"}
EPILOG: Final = f"What the job's `placement.objective` minimises: {'; '.join(f'{row.name}: {row.help}' for row in OBJECTIVES.values())}."


def plan(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="JOB", help="The job file.")],
    name: NameOption = None,
    sets: SetOption = None,
) -> None:
    """Show where the coordinator would place a job's tasks now, without submitting it.

    The plan includes the predicted cost of a training step and the second-best placement.
    """
    from foglearn import submission

    session.allow_methods()
    spec = read_spec(file, name=name, sets=sets)
    with session.client() as client:
        body = submission.plan(client, spec)
    session.out.result(body, [*_lines(body), *(f"  {line}" for line in planned_lines(spec, body))])


def _lines(body: DryRun) -> Iterator[str]:
    why = f"by {body.objective}" if body.automatic else "by tier (no `placement` section)"
    yield f"{body.name} ({body.method}), placed {why}" if body.choice else f"{body.name} ({body.method}): {body.note}"
    yield from listing(("task", "nodes", "tier", "site"), _tasks(body.tasks), indent="  ")
    if body.waits_for:
        yield f"  it would wait for {', '.join(body.waits_for)}"
    if body.unknown:
        yield f"  it would wait for {', '.join(body.unknown)}, which the coordinator does not know: see `fogctl node list`"
    yield from (f"  {line}" for line in body.tree)
    if body.heads_with_data:
        yield f"  {body.heads_with_data}"
    for item in body.rows_stay:
        others = f" and {item.count - len(item.receivers)} more" if item.count > len(item.receivers) else ""
        yield f"  samples of {item.sender} do not go to {', '.join(item.receivers)}{others}: {item.why}"
    if body.checkpoint_bytes:
        yield f"  memory: {', '.join(f'{role} {need / 1e6:.0f} MB' for role, need in body.memory_bytes.items())}"
        waiting = f", and up to {body.waiting_bytes / 1e6:.0f} MB more on the server for updates" if body.waiting_bytes else ""
        yield f"  disk: {body.checkpoint_bytes / 1e6:.0f} MB each on the server and its replica holder{waiting}"
    if body.codecs:
        yield "  compression chosen from the announced links; the job measures them and may choose again:"
        yield from (f"    {line}" for line in body.codecs)
    if body.choice is None:
        return
    plans = [("choice", body.choice), *([("runner-up", body.runner_up)] if body.runner_up is not None else [])]
    columns = ("modelled", "time per step", "bytes per step", "J per step, with idle", f"all {body.rounds} rounds")
    rows = [(name, step_time(item.step_s), size(item.step_bytes), f"{item.step_joules:.3g}", duration(item.total_s)) for name, item in plans]
    yield ""
    yield from (f"  {name}: {item.title}" for name, item in plans)
    yield from listing(columns, rows, indent="  ")
    yield "  in each step: " + ", ".join(f"{part.what} {step_time(part.seconds)}" for part in body.choice.parts)
    if body.choice.dominated_by_messaging:
        yield f"  dominated by messaging: a step takes {step_time(body.choice.messaging_s)} even with empty messages, so its time is a rough figure"
    if (faster := body.with_placement) is not None:
        saved = 100 * (1 - faster.step_s / body.choice.step_s)
        if saved >= 1:
            yield f"  hint: `placement: {{objective: latency}}` in the job file would save {saved:.0f} % of the time ({faster.title})"
    if body.choice.guessed:
        yield f"  not measured yet, guessed by tier: {_guessed(body.choice.guessed)}"
    if body.choice.assumed:
        yield "  energy is based on assumed figures (set your own under `energy:` in the agent's configuration):"
        yield from (f"    {figure}" for figure in body.choice.assumed)


def _guessed(guessed: Sequence[str]) -> str:
    """'speed, round trip of pi-1, pi-2', from 'pi-1: flops, rtt_s' and the same of pi-2."""
    nodes: dict[str, list[str]] = {}
    for node, _, figures in (text.partition(": ") for text in guessed):
        nodes.setdefault(", ".join(dict.fromkeys(FIGURES.get(name, name) for name in figures.split(", "))), []).append(node)
    return "; ".join(f"{figures} of {listed(names, NODES_NAMED)}" for figures, names in nodes.items())


def _tasks(tasks: Sequence[PlannedTask]) -> list[tuple[str, str, str, str]]:
    """Rows of a table, with the tasks of each role in one row."""
    rows: list[tuple[str, str, str, str]] = []
    roles: dict[str, list[PlannedTask]] = {}
    for task in tasks:
        roles.setdefault(task.role, []).append(task)
    for role, members in roles.items():
        tiers, sites = (", ".join(sorted(names)) for names in ({member.tier for member in members}, {member.site for member in members}))
        named = listed([member.node for member in members], NODES_NAMED)
        rows.append((role if len(members) == 1 else f"{role} x {len(members)}", named, tiers, sites))
    return rows
