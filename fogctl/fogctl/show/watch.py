"""A job's progress: a refreshed view on a terminal, one line per round elsewhere. Used by `submit --wait`, `job watch` and `demo`.

with Watch(out) as watch:
    watch.show(status)               # for each new status
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, Self

from fog_common.wire.api.jobs import JobStatus, RoundShown, TaskShown, WaitShown
from fog_common.wire.api.plans import PlanReport, StepBytes
from fog_common.wire.api.serving import ServingShown
from fog_common.wire.api.states import ENDED, FAILED, FINISHED, PAUSED, PREPARING, QUEUED, RUNNING, WAITING
from fog_common.wire.text import gist
from fogctl.show.classes import class_lines
from fogctl.show.heat_map import heat_map_lines
from fogctl.show.history import ONE_PEER, unnamed_figures
from fogctl.show.links import link_rows, transfer_lines
from fogctl.show.output import Output, aligned, duration, error_bar_rows, label, listing, metric_text, size, step_time, visible, write, write_note
from fogctl.show.row_movement import moved_rows
from fogctl.show.servers import server_lines
from fogctl.show.slots import adaptation_rows, evaluated_text, node_rows, participation_rows, peer_rows
from fogctl.show.sources import source_rows
from fogctl.show.usage import bytes_so_far, energy_rows, joules_text, part_rows
from foglearn.job_warnings import NewWarnings

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

BEGINNINGS: Final = {WAITING: "waiting for nodes", QUEUED: "queued", PREPARING: "workers start", RUNNING: "training begins"}
COLUMNS_SHOWN: Final = 6
"""Headline numbers in the refreshed view."""
ROUNDS_SHOWN: Final = 8
WAITS_SHOWN: Final = 6
SLOW_S: Final = 3.0
"""Length of a wait from which the plain lines mention it."""
TRANSFERS_EVERY_S: Final = 30.0
"""Time between two plain lines on the progress of transfers."""
_SECONDS = re.compile(r"\b\d+(\.\d+)? (s|min|h)\b")


class Watch:
    """Shows the statuses of one job as they come, or none with --json."""

    def __init__(self, out: Output, known: JobStatus | None = None) -> None:
        """known: a status after which the plain lines begin."""
        self.out = out
        self._live: Live | None = None
        self._history: list[RoundShown] = []
        self._pending: list[RoundShown] = []
        """Rounds after those of `_history`, whose bytes are not complete yet."""
        self._state = known.state if known is not None else ""
        self._told = known.round if known is not None else 0
        self._said = ""
        self._problems: set[str] = set()
        """The gist of those that were printed."""
        self._warnings = NewWarnings()
        self._transfers_at: float | None = None

    def __enter__(self) -> Self:
        if self.out.live:
            from rich.live import Live

            self._live = Live(refresh_per_second=8, transient=False)
            self._live.start()
        return self

    def __exit__(self, *error: object) -> None:
        if self._live is not None:
            self._live.stop()

    @property
    def last_round(self) -> int:
        """The newest complete round, up to which `job.status` need not send the history again."""
        return self._history[-1].round if self._history else 0

    def show(self, status: JobStatus) -> None:
        """Show a status, whose history may be whole or hold only new rounds."""
        new = [entry for entry in status.history if entry.round > self.last_round]
        self._pending = [entry for entry in new if entry.counted == "pending"]
        new = [entry for entry in new if entry.counted != "pending"]
        self._history += new
        for warning in self._warnings.of(status):
            write_note(f"warning: {warning}")
        if self.out.json:
            return
        if self._live is not None:
            self._live.update(self.picture(status))
            return
        self._say_transfers(status)
        if status.serving is not None:
            self._say_serving(status, status.serving)
            return
        changed, self._state = status.state != self._state, status.state
        if changed and self._state not in ENDED:
            write("training resumes" if self._state == RUNNING and status.paused_s else BEGINNINGS.get(self._state, self._state))
        for entry in new:
            if entry.round > self._told:
                write(_round_line(entry, status))
        if self._state not in ENDED:
            self._say_waits(status)
            self._say_problems(status)
        elif self._state == FINISHED:  # any other end is printed as an error
            write(status.line)
            for line in problem_lines(status):
                write(line)

    def _say_problems(self, status: JobStatus) -> None:
        """Print each problem once, however its figures change."""
        for problem in _untold(status, [wait.what for wait in status.waits]):
            if gist(problem) not in self._problems:
                self._problems.add(gist(problem))
                write(f"problem: {problem}")

    def _say_transfers(self, status: JobStatus) -> None:
        if status.transfers and (self._transfers_at is None or status.now >= self._transfers_at + TRANSFERS_EVERY_S):
            self._transfers_at = status.now
            write("; ".join(transfer_lines(status)))

    def _say_serving(self, status: JobStatus, serving: ServingShown) -> None:
        """Print the job's line when a node changes; further requests alone do not count."""
        facts = repr((status.state, status.why, [(server.node, server.state, server.version) for server in serving.nodes]))
        if facts != self._said and (status.state == FINISHED or status.state not in ENDED):
            write(status.line)
        self._said = facts

    def _say_waits(self, status: JobStatus) -> None:
        """Print the slow waits when their words change; other seconds alone do not count."""
        slow = [wait for wait in status.waits if not wait.minor and wait.since_s >= SLOW_S]
        text = _waits_line(slow)
        words = _SECONDS.sub("", text)
        if text and words != self._said:
            write(text)
        self._said = words

    def picture(self, status: JobStatus) -> RenderableType:
        """The refreshed view: the job's progress, its last rounds, its waits."""
        from rich.console import Group
        from rich.progress_bar import ProgressBar
        from rich.table import Table

        if status.serving is not None:
            return Group(*map(visible, [f"{status.job}: {status.line}", *server_lines(status.serving), *transfer_lines(status)]))
        head = Table.grid(padding=(0, 2))
        head.add_row(
            visible(f"{status.job} {status.method}", style="bold"),
            ProgressBar(total=max(1, status.rounds), completed=min(status.round, status.rounds), width=20),
            visible(f"round {status.round}/{status.rounds}"),
            visible(f"time {duration(status.wall_s)}"),
            visible(f"sent {size((status.link_bytes.sent if status.link_bytes else None) or status.bytes.total)}"),
        )
        table = Table(box=None, pad_edge=False, header_style="dim")
        for column in ("round", *map(label, status.headline[:COLUMNS_SHOWN]), "updates", "bytes so far", "time so far"):
            table.add_column(column, justify="right")
        for entry in [*self._history[-ROUNDS_SHOWN:], *self._pending][-ROUNDS_SHOWN:]:
            figures = (metric_text(entry.numbers, figure) for figure in status.headline[:COLUMNS_SHOWN])
            table.add_row(str(entry.round), *figures, str(entry.updates), bytes_so_far(entry), duration(entry.wall_s))
        parts: list[RenderableType] = [head]
        if table.rows:
            parts.append(table)
        if any(entry.evaluated_peer for entry in self._history[-ROUNDS_SHOWN:]):
            parts.append(visible(ONE_PEER, style="dim"))
        if status.state == FAILED:  # the error that follows has the reason
            return Group(*parts)
        parts += [visible(_wait_line(wait), style="yellow") for wait in status.waits[:WAITS_SHOWN]]
        if (more := len(status.waits) - WAITS_SHOWN) > 0:
            parts.append(visible(f"and {more} more", style="yellow"))
        parts += map(visible, transfer_lines(status))
        parts += [visible(problem, style="red") for problem in _untold(status, [wait.what for wait in status.waits[:WAITS_SHOWN]])]
        if not status.waits:
            parts.append(visible(status.line, style="dim"))
        return Group(*parts)


def learning_rows(status: JobStatus, details: bool = True) -> list[tuple[str, str]]:
    """The rows of `summary` that say how good the model is."""
    unnamed = [] if status.spec.get("learner", {}).get("metrics") else unnamed_figures(status)
    known = [figure for figure in (*status.headline, *unnamed) if status.metrics.get(figure.name) is not None]
    rows = [(figure.title, metric_text(status.metrics, figure)) for figure in known]
    rows += error_bar_rows(status.metrics)
    return [*rows, *peer_rows(status), *node_rows(status), *source_rows(status.sources, status.headline, details), *adaptation_rows(status)]


def summary(status: JobStatus, details: bool = True) -> list[tuple[str, str]]:
    """Figures of a job as (name, text) pairs for a table. details: include predictions, bytes by formula and by the paper's count, places of sources."""
    sent = status.bytes
    rows = learning_rows(status, details)
    if (serving := status.serving) is not None:
        rows += [("model", f"{serving.model}:{serving.version}, {serving.precision}"), ("requests", f"{serving.requests}, {serving.errors} failed")]
    elif status.rounds:
        rows.append(("rounds", f"{status.round} of {status.rounds}"))
    helping = sum(server.state == "helping" for server in status.serving.nodes) if status.serving is not None else 0
    rows += [("nodes", f"{status.nodes}, and {helping} helping" if helping else str(status.nodes)), ("wall time", duration(status.wall_s))]
    rows += [("messages", "sealed")] if status.sealed else []
    rows += [("privacy", status.privacy.text)] if status.privacy else []
    rows += [("module", status.module.title)] if status.module else []
    rows += [("model in the registry", status.version)] if status.version else []
    rows += [("note", status.heads_with_data)] if status.heads_with_data else []
    rows += participation_rows(status)
    rows += moved_rows(status.rows_moved)
    if details:
        rows += predicted_lines(status.plan)
    rows += [("transfer", line) for line in transfer_lines(status)]
    rows += link_rows(status.link_bytes) if status.link_bytes else []
    by_plane = {"up": sent.up, "down": sent.down, "d2d": sent.d2d, "broadcast": sent.cast}
    rows += [(f"bytes {plane}", size(count)) for plane, count in by_plane.items() if count]
    ratio = f" ({sent.total / sent.ideal:.3f} times the tensors alone)" if sent.ideal and details else ""
    rows.append(("bytes in all", size(sent.total) + (" of queued messages" if status.link_bytes and status.link_bytes.sent else "") + ratio))
    if details or status.byte_parts.dense:
        rows += part_rows(status.byte_parts, sent.total)
    if (step := status.step_bytes) is not None and (details or step.compared):
        rows += _step_bytes(step, status.wall_s)
    for use in status.budgets:
        amount = joules_text if "joules" in use.budget else size if "bytes" in use.budget else duration
        used = "unknown" if use.used is None else f"{amount(use.used)} of {amount(use.limit)} ({use.ratio or 0.0:.0%})"
        rows.append((f"budget {use.budget}", f"{used}, including preparation and idle time" if "joules" in use.budget and use.used else used))
    return [*rows, *energy_rows(status.energy_j, "serving" if status.serving else "training")]


def predicted_lines(plan: PlanReport | None) -> list[tuple[str, str]]:
    """The plan, and '14.0 ms measured, 12.3 ms predicted (-12 %)'; no percentage for a step that is mostly the fixed costs of messages."""
    if plan is None:
        return []
    text = f"{step_time(plan.predicted.step_s)} predicted"
    if plan.measured is not None:
        text = f"{step_time(plan.measured.step_s)} measured, {text}"
    if plan.predicted.dominated_by_messaging:
        text += ", dominated by messaging"
    elif plan.error is not None:
        text += f" ({round(100 * plan.error):+d} %)"
    return [("plan", plan.predicted.title), ("time per step", text)]


def _step_bytes(step: StepBytes, wall_s: float) -> list[tuple[str, str]]:
    """('bytes per step', '81.0 kB measured, 74.5 kB by formula, +8.7 % (tensors alone +2.2 %)'), and the comparisons."""
    formula = f"{size(step.formula)} by formula"
    if step.measured is not None:
        formula = f"{size(step.measured)} measured, {formula}"
    if step.error is not None and step.tensors is not None:
        formula += f", {100 * step.error:+.1f} % (tensors alone {100 * (step.tensors / step.formula - 1):+.1f} %)"
    formula += "" if step.paper is None else f"; the source paper's formula gives {size(step.paper)}"
    pace = [(f"{step.step}s", f"{step.steps:.0f}, {step.steps / wall_s:.1f} per second")] if step.compared and wall_s else []
    compared = [(f"  {title}", f"{size(sent)} by formula") for title, sent in step.compared.items()]
    return [*pace, (f"bytes per {step.step}", formula), *compared]


def summary_lines(status: JobStatus, details: bool = True, *more: tuple[str, str]) -> list[str]:
    """The closing table of a job. more: further rows."""
    return [*aligned([*summary(status, details), *more]), *heat_map_lines(status.pairs), *class_lines(status.class_metrics)]


def details(status: JobStatus) -> Iterator[str]:
    """The lines of `job status`."""
    if status.serving is not None:
        yield f"{status.job} ({status.method}): {status.line}"
        yield from (f"  {line}" for line in (*(_wait_line(wait) for wait in status.waits if wait.who), *summary_lines(status)))
        yield from ("", *server_lines(status.serving, "  ")) if status.serving.nodes else ()
        return
    said = "; ".join(status.problems)
    if status.state in ENDED or not status.waits:
        head = status.line.removesuffix(f": {said}") if said else status.line
    else:
        head = f"running, round {status.round}" if status.state == RUNNING else BEGINNINGS[status.state]
    yield f"{status.job} ({status.method}): {head}"
    for wait in status.waits:
        yield f"  {_wait_line(wait).removeprefix(f'{head}: ')}"
    for problem in _untold(status, [head, *(wait.what for wait in status.waits)]):
        yield f"  problem: {problem}"
    yield from (f"  warning: {warning}" for warning in status.warnings)
    if status.watching:
        yield f"  no slot is free for {', '.join(status.watching)}: they stand by for the next one"
    yield from (f"  {line}" if line else "" for line in summary_lines(status))
    if status.tasks:
        columns = ("task", "role", "node", "tier", "site", "state", "round", "memory")
        rows = [
            (task.task, task.role, task.node, task.tier, task.site, _task_state(task, status), str(task.round), size(task.rss_bytes))
            for task in status.tasks
        ]
        yield ""
        yield from listing(columns, rows, ("role", "tier", "site"), "  ")
        yield from (f"  {task.task}: {task.note}" for task in status.tasks if task.note)


def problem_lines(status: JobStatus) -> list[str]:
    """The problems of an ended job that its own line does not name."""
    return [f"problem: {problem}" for problem in _untold(status, [status.line])]


def _untold(status: JobStatus, shown: Sequence[str]) -> list[str]:
    """The problems, each 'NODES: CAUSE (REMARK)', whose cause is in none of the lines that are shown."""
    told = gist("\n".join(shown))
    return [problem for problem in status.problems if gist(problem.split(": ", 1)[-1].partition(" (on ")[0]) not in told]


def _task_state(task: TaskShown, status: JobStatus) -> str:
    if status.state in ENDED:
        return "ended"
    if status.state in (PAUSED, QUEUED):
        return status.state
    return "live" if task.live else task.phase or "not there yet"


def _round_line(entry: RoundShown, status: JobStatus) -> str:
    figures = [f"{label(figure)} {metric_text(entry.numbers, figure)}" for figure in status.headline if entry.numbers.get(figure.name) is not None]
    figures += [f"(evaluated {evaluated_text(entry)})"] if entry.evaluated_peer else []
    return "  ".join(
        [f"round {entry.round}/{status.rounds}", *figures, f"{entry.updates} updates", f"so far {bytes_so_far(entry)}, {duration(entry.wall_s)}"]
    )


def _wait_line(wait: WaitShown) -> str:
    """A wait with its length so far and the time left: '3 of 4 updates, closes in 12 s at the latest (for 4 s so far)'."""
    lasts = "" if wait.since_s < 1 else f"for {wait.since_s:.0f} s" if wait.since_s < 60 else f"for {duration(wait.since_s)}"
    if wait.until_s is None:
        return f"{wait.what} {lasts}".rstrip()
    left = f"{wait.what}{' ' if wait.what.endswith(' in') else ', '}{max(0.0, wait.until_s):.0f} s at the latest"
    return f"{left} ({lasts} so far)" if lasts else left


def _waits_line(waits: Sequence[WaitShown], most: int = 3) -> str:
    lines = [_wait_line(wait) for wait in waits]
    return "; ".join([*lines[:most], *([f"and {len(lines) - most} more"] if len(lines) > most else [])])
