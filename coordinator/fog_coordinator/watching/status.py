"""Words what a watch does, and what a person must mend."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from fog_common.wire.api.alarms import WatchStatus
from fog_common.wire.api.states import RUNNING, WAITING
from fog_common.wire.serving.alarms import CONSENT_LINE
from fog_common.wire.text import format_list, group_nodes_by_text, last_argument, printable
from fog_coordinator.alarms.machine_states import WATCHED_STATES
from fog_coordinator.alarms.watch_table import MachinePeriod, SourceWatch
from fog_coordinator.api.alarms import current_conditions
from fog_coordinator.api.automatic_jobs import job_line
from fog_coordinator.core import Core
from fog_coordinator.serving.sources import source_refusals
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.watching import lost_version
from fog_coordinator.watching.first_model import source_nodes


def watch_status(core: Core, now: float, watch: SourceWatch) -> WatchStatus:
    table = core.alarms.watches
    status = WatchStatus(
        model=watch.model,
        source=watch.source,
        user=watch.user,
        state="training" if watch.phase == "training" else "recording",
        line=table.progress(watch.model).line or "begins",
        problems=tuple(watch_problems(core, watch)),
        notes=watch.notes,
    )
    if watch.stopped_at is not None:
        name = "" if watch.model == watch.source else f" --name {watch.model}"
        return replace(status, state="stopped", line=f"stopped; `fogctl watch {watch.source}{name}` lets it go on")
    if (entry := core.job_table.get(watch.job)) is None:
        return status
    job = entry.job
    conditions = {
        each.machine: condition for each, condition in current_conditions(core, now).items() if each.job == job.id
    }
    watched = [machine for machine, condition in conditions.items() if condition.state in WATCHED_STATES]
    known = table.periods.get(watch.model, {})
    if job.state != RUNNING or job.serving is None or not (watched or known):
        return replace(status, state="starting", line=job_line(core, now, job))
    learning = [period for machine in conditions if (period := table.open_period(watch.model, machine))]
    line = f"watches {len(watched)} {'machine' if len(watched) == 1 else 'machines'}"
    if unwatched := len(conditions) - len(watched):
        line += f", and gets nothing from {unwatched}"
    if learning:
        last = max(learning, key=lambda each: each.period.until)
        some = f"{format_list(sorted(each.machine for each in learning), 3)} still " * (len(learning) < len(conditions))
        line += f"; {some}{last.text(core.alarms.unix_time(now))}"
    return replace(status, state="learning" if learning else "watching", line=line, version=job.serving.active.version)


def watch_problems(core: Core, watch: SourceWatch) -> Iterator[str]:
    if watch.failure:
        yield watch.failure
    if watch.stopped_at is not None:
        return
    progress = core.alarms.watches.progress(watch.model)
    texts = [(node.node, text) for node in source_nodes(core, watch) for text in _node_problems(core, watch, node)]
    yield from group_nodes_by_text(sorted({*progress.problems.items(), *texts}))
    if (entry := core.job_table.get(watch.job)) and entry.job.state == WAITING and not texts:
        yield f"job {watch.job} waits: {entry.job.reason}"
    for period in core.alarms.watches.periods.get(watch.model, {}).values():
        if period.held_by:
            yield _held_text(core, period)
    yield from refit_problems(core, watch.model)


def _held_text(core: Core, period: MachinePeriod) -> str:
    """Beginning the period anew drops only the tests whose evidence is gone."""
    faults = filter(None, map(core.alarms.records.by_number.get, period.held_by))
    if tests := [str(fault.number) for fault in faults if fault.effect == "test"]:
        return (
            f"{period.machine} keeps an earlier baseline, because what it does now is like the fault of alarm "
            f"{format_list(tests)}; mend the machine, or if that was no fault, run `fogctl alarms reopen {' '.join(tests)}`"
        )
    return (
        f"{period.machine} keeps an earlier baseline, because the one that it has learned cannot be tested on the fault of "
        f"alarm {format_list([*map(str, period.held_by)])}; run `fogctl alarms relearn {last_argument(period.machine)}`"
    )


def refit_problems(core: Core, model: str) -> list[str]:
    failures = core.alarms.watches.progress(model).failures
    texts = ((node, f"its refit has failed: {each.text}") for node, each in sorted(failures.items()))
    return [*lost_version.problems(core, model), *group_nodes_by_text(texts)]


def _node_problems(core: Core, watch: SourceWatch, node: Node) -> Iterator[str]:
    restart = "in its agent.yaml, and restart its agent"
    if not node.profile.reports_alarms:
        yield f"it reports no alarms and goes on learning nothing; add `{CONSENT_LINE}` under `policy` {restart}"
    elif not node.profile.evidence_viewers:
        yield f"it takes nobody's verdicts; add `capture: {{labellers: [{watch.user}]}}` under `policy` {restart}"
    if (report := core.alarms.states.reports.get((watch.job, node.node))) and report.worker.learning_problem:
        yield f"it goes on learning nothing: {printable(report.worker.learning_problem)}"
    if entry := core.job_table.get(watch.job):
        yield from (refusal.text for refusal in source_refusals(entry.job, node))
