"""Formats a job's progress and its summary, for `fogctl submit --wait`, `job watch`, `job status` and `demo`.

A terminal gets a view that is redrawn in place. Other outputs get plain lines, one per round. Everything comes from the
job's status, as the coordinator reports it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Final, Self

from fog_common.wire.api.jobs import BudgetUse, JobStatus, RoundInfo, TaskInfo, WaitInfo
from fog_common.wire.api.plans import PlanReport, StepBytes
from fog_common.wire.api.serving import ServingInfo
from fog_common.wire.api.states import ENDED_STATES, FAILED, FINISHED, PAUSED, PREPARING, QUEUED, RUNNING, WAITING
from fog_common.wire.text import format_count, format_duration, mask_paths_and_numbers
from fog_learning.job.sums import is_from_sums
from fogctl.show.baselines import baseline_lines
from fogctl.show.chain import chain_lines
from fogctl.show.classes import class_metric_lines, detection_metric_lines
from fogctl.show.heat_map import heat_map_lines
from fogctl.show.history import SINGLE_PEER_NOTE, extra_learner_metrics
from fogctl.show.links import link_rows, transfer_lines
from fogctl.show.output import (
    Output,
    align_columns,
    error_bar_rows,
    format_bytes,
    format_metric,
    format_step_time,
    format_table,
    metric_label,
    safe_rich_text,
    write_line,
    write_warning,
)
from fogctl.show.report import report_lines
from fogctl.show.row_movement import movement_summary_rows
from fogctl.show.servers import server_lines
from fogctl.show.slots import (
    adaptation_rows,
    evaluated_peer_text,
    participation_rows,
    peer_summary_rows,
    per_node_summary_rows,
)
from fogctl.show.source_states import describe_events
from fogctl.show.sources import source_rows
from fogctl.show.usage import byte_breakdown_rows, bytes_so_far, energy_rows, joules_text
from foglearn.job_warnings import NoteDeduplicator, WarningDeduplicator

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

STATE_MESSAGES: Final = {
    WAITING: "waiting for nodes",
    QUEUED: "queued",
    PREPARING: "workers start",
    RUNNING: "training begins",
}
MAX_METRICS_SHOWN: Final = 6
"""The most primary metrics in the refreshed view."""
MAX_ROUNDS_SHOWN: Final = 8
MAX_WAITS_SHOWN: Final = 6
MAX_WAITS_IN_LINE: Final = 3
SLOW_WAIT_S: Final = 3.0
"""How long a wait must last before the plain lines mention it."""
TRANSFER_LINE_INTERVAL_S: Final = 30.0
"""Time between two plain lines on the progress of transfers."""
SLOW_START_S: Final = 60.0
"""How long a worker may take to start, or to fetch its files, before the view names its node."""
FETCHING_MESSAGE: Final = "the nodes download the files that the job needs"
_START_WAIT_PATTERN = re.compile(r"waiting for [^:]+: worker (starting|queued: (?P<file>fetching file \w+ of \S+ MB))")
_DURATION_PATTERN = re.compile(r"\b\d+(\.\d+)? (s|min|h)\b")
RECENT_ROUNDS: Final = 8
MIN_SHOWN_LEFT_S: Final = 3.0
MIN_UNUSUAL_WAIT_S: Final = 10.0
FIRST_ROUND_WAIT_S: Final = 30.0
"""How long a wait for updates counts as ordinary while no round has shown how long they take."""
_COUNTING_WAIT: Final = re.compile(r"\d+ of \d+ ")
"""The start of a wait for the answers of a round, such as '3 of 4 updates'."""


class JobProgressView:
    """Shows the progress of one job. Use it as a context manager, and call `show` with each new status.

    With --json it prints only warnings.
    """

    def __init__(self, out: Output, initial_status: JobStatus | None = None) -> None:
        """If `initial_status` is given, the plain lines report only what happens after it."""
        self.out = out
        self._live: Live | None = None
        self._history: list[RoundInfo] = []
        self._pending_rounds: list[RoundInfo] = []
        """Rounds after those of `_history`, whose bytes are not complete yet."""
        self._state = initial_status.state if initial_status is not None else ""
        self._skip_through_round = initial_status.round if initial_status is not None else 0
        self._last_printed_key = ""
        """A summary of the last waits or serving nodes, by which a change is detected."""
        self._printed_problems: set[str] = set()
        """The problems that have been printed, with their paths and numbers masked."""
        self._warnings = WarningDeduplicator()
        self._notes = NoteDeduplicator()
        self._transfers_printed_at: float | None = None
        self._has_printed_fetching = False

    def __enter__(self) -> Self:
        if self.out.is_interactive:
            from rich.live import Live

            self._live = Live(refresh_per_second=8, transient=False)
            self._live.start()
        return self

    def __exit__(self, *error: object) -> None:
        if self._live is not None:
            self._live.stop()

    @property
    def last_round(self) -> int:
        """The newest complete round, up to which the coordinator need not send the history again."""
        return self._history[-1].round if self._history else 0

    def show(self, status: JobStatus) -> None:
        """Show a status, whose history may be complete or hold only the new rounds."""
        new_rounds = [entry for entry in status.history if entry.round > self.last_round]
        self._pending_rounds = [entry for entry in new_rounds if entry.counted == "pending"]
        new_rounds = [entry for entry in new_rounds if entry.counted != "pending"]
        self._history += new_rounds
        for note in self._notes.new_in_status(status):
            self.out.note(f"note: {note}")
        for warning in self._warnings.new_in_status(status):
            write_warning(warning)
        if self.out.json:
            return
        if self._live is not None:
            self._live.update(self.render(status))
            return
        self._print_transfers(status)
        if status.serving is not None:
            self._print_serving_changes(status, status.serving)
            return
        state_changed = status.state != self._state
        self._state = status.state
        if state_changed and self._state not in ENDED_STATES:
            if self._state == RUNNING and status.paused_s:
                write_line("training resumes")
            else:
                write_line(STATE_MESSAGES.get(self._state, self._state))
        for entry in new_rounds:
            if entry.round > self._skip_through_round:
                time_left = time_left_text(status, self._history) if entry is new_rounds[-1] else None
                write_line(_round_line(entry, status) + (f", {time_left}" if time_left else ""))
        if self._state not in ENDED_STATES:
            self._print_fetching(status)
            self._print_slow_waits(status)
            self._print_new_problems(status)
        elif self._state == FINISHED:  # any other end is printed as an error
            write_line(status.line)
            for line in problem_lines(status):
                write_line(line)

    def _print_new_problems(self, status: JobStatus) -> None:
        """Print each problem once, even if the numbers in it change."""
        for problem in _unmentioned_problems(status, [wait.what for wait in status.waits]):
            if mask_paths_and_numbers(problem) not in self._printed_problems:
                self._printed_problems.add(mask_paths_and_numbers(problem))
                write_line(f"problem: {problem}")

    def _print_fetching(self, status: JobStatus) -> None:
        if not self._has_printed_fetching and _is_fetching(status):
            self._has_printed_fetching = True
            write_line(FETCHING_MESSAGE)

    def _print_transfers(self, status: JobStatus) -> None:
        """Print the transfers from time to time, unless all are about to end."""
        is_slow = any(transfer.left_s is None or transfer.left_s >= SLOW_WAIT_S for transfer in status.transfers)
        if is_slow and (
            self._transfers_printed_at is None or status.now >= self._transfers_printed_at + TRANSFER_LINE_INTERVAL_S
        ):
            self._transfers_printed_at = status.now
            write_line("; ".join(transfer_lines(status)))

    def _print_serving_changes(self, status: JobStatus, serving: ServingInfo) -> None:
        """Print the job's status line when it or a node changes. A rising count of requests is not a change."""
        node_states = [(server.node, server.state, server.version) for server in serving.nodes]
        source_states = [
            (source.state, source.events is not None and source.events.connected)
            for server in serving.nodes
            for source in server.sources
        ]
        change_key = repr((status.state, status.why, node_states, source_states))
        if change_key != self._last_printed_key and (status.state == FINISHED or status.state not in ENDED_STATES):
            write_line(status.line)
        self._last_printed_key = change_key

    def _print_slow_waits(self, status: JobStatus) -> None:
        """Print the slow waits when their text changes, ignoring the durations in it.

        A minor wait, which merely follows from another one, is left out.
        """
        slow_waits = [wait for wait in self._notable_waits(status) if not wait.minor and wait.since_s >= SLOW_WAIT_S]
        lines = [_wait_line(wait) for wait in slow_waits[:MAX_WAITS_IN_LINE]]
        if hidden := len(slow_waits) - len(lines):
            lines.append(f"and {hidden} more")
        text = "; ".join(lines)
        change_key = _DURATION_PATTERN.sub("", text)
        if text and change_key != self._last_printed_key:
            write_line(text)
        self._last_printed_key = change_key

    def _notable_waits(self, status: JobStatus) -> list[WaitInfo]:
        """Return the job's waits, without those that every start or every round has."""
        rounds = [*self._history[-MAX_ROUNDS_SHOWN:], *self._pending_rounds]
        return [
            wait for wait in status.waits if not (is_ordinary_wait(wait, rounds) or _is_ordinary_start(wait, status))
        ]

    def render(self, status: JobStatus) -> RenderableType:
        """Build the refreshed view, with the job's progress, its last rounds and what it is waiting for."""
        from rich.console import Group
        from rich.progress_bar import ProgressBar
        from rich.table import Table

        if status.serving is not None:
            lines = [f"{status.job}: {status.line}", *server_lines(status.serving), *transfer_lines(status)]
            return Group(*map(safe_rich_text, lines))
        # Prefer what the links have really carried to what the job has queued for sending.
        bytes_on_links = status.link_bytes.sent if status.link_bytes else None
        rounds = [*self._history, *self._pending_rounds]
        time_left = time_left_text(status, rounds)
        heading = Table.grid(padding=(0, 2))
        heading.add_row(
            safe_rich_text(f"{status.job} {status.method}", style="bold"),
            ProgressBar(total=max(1, status.rounds), completed=min(status.round, status.rounds), width=20),
            safe_rich_text(f"round {status.round}/{status.rounds}"),
            safe_rich_text(time_left or f"time {format_duration(status.wall_s)}"),
            safe_rich_text(f"sent {format_bytes(bytes_on_links or status.bytes.total)}"),
        )
        table = Table(box=None, pad_edge=False, header_style="dim")
        shown_metrics = status.headline[:MAX_METRICS_SHOWN]
        for column in ("round", *map(metric_label, shown_metrics), "updates", "bytes so far", "time so far"):
            table.add_column(column, justify="right")
        for entry in rounds[-MAX_ROUNDS_SHOWN:]:
            metric_texts = (format_metric(entry.numbers, metric) for metric in shown_metrics)
            table.add_row(
                str(entry.round), *metric_texts, str(entry.updates), bytes_so_far(entry), format_duration(entry.wall_s)
            )
        parts: list[RenderableType] = [heading]
        if table.rows:
            parts.append(table)
        if any(entry.evaluated_peer for entry in self._history[-MAX_ROUNDS_SHOWN:]):
            parts.append(safe_rich_text(SINGLE_PEER_NOTE, style="dim"))
        if status.state == FAILED:  # the error that follows has the reason
            return Group(*parts)
        waits = self._notable_waits(status)
        parts += [safe_rich_text(_wait_line(wait), style="yellow") for wait in waits[:MAX_WAITS_SHOWN]]
        hidden_wait_count = len(waits) - MAX_WAITS_SHOWN
        if hidden_wait_count > 0:
            parts.append(safe_rich_text(f"and {hidden_wait_count} more", style="yellow"))
        parts += map(safe_rich_text, transfer_lines(status))
        parts += [
            safe_rich_text(problem, style="red")
            for problem in _unmentioned_problems(status, [wait.what for wait in waits[:MAX_WAITS_SHOWN]])
        ]
        if not status.waits:
            parts.append(safe_rich_text(status.line, style="dim"))
        elif status.state == PREPARING and not waits:
            text = FETCHING_MESSAGE if _is_fetching(status) else STATE_MESSAGES[PREPARING]
            parts.append(safe_rich_text(text, style="dim"))
        return Group(*parts)


def _is_ordinary_start(wait: WaitInfo, status: JobStatus) -> bool:
    """Whether the wait is for workers that start or fetch their files before training, and are not late."""
    is_early = status.state == PREPARING and wait.since_s < SLOW_START_S
    return is_early and _START_WAIT_PATTERN.fullmatch(wait.what) is not None


def _is_fetching(status: JobStatus) -> bool:
    matches = (_START_WAIT_PATTERN.fullmatch(wait.what) for wait in status.waits)
    return any(match and match["file"] for match in matches)


def model_quality_rows(status: JobStatus, details: bool = True) -> list[tuple[str, str]]:
    """Return the rows of `summary_rows` that say how good the model is."""
    # If the job file names the metrics of its `learner` (the user's training code), no others are shown.
    extra_metrics = [] if status.spec.get("learner", {}).get("metrics") else extra_learner_metrics(status)
    measured_metrics = [
        metric for metric in (*status.headline, *extra_metrics) if status.metrics.get(metric.name) is not None
    ]
    rows = [(metric.title, format_metric(status.metrics, metric)) for metric in measured_metrics]
    return [
        *rows,
        *error_bar_rows(status.metrics),
        *peer_summary_rows(status),
        *per_node_summary_rows(status),
        *source_rows(status.sources, status.headline, details),
        *adaptation_rows(status),
    ]


def summary_rows(status: JobStatus, details: bool = True) -> list[tuple[str, str]]:
    """Return a job's results and costs as (name, text) pairs for a table.

    `details` adds the predicted costs, and the bytes as calculated by this implementation's formula and by that of the
    learning method's paper. For a model whose inputs (its sources) lie on several nodes, it also names those nodes.
    """
    sent_bytes = status.bytes
    rows = model_quality_rows(status, details)
    if (serving := status.serving) is not None:
        rows += [
            ("model", f"{serving.model}:{serving.version}, {serving.precision}"),
            ("requests", f"{serving.requests}, {serving.errors} failed"),
        ]
        if serving.sources:
            rows += [("sources", ", ".join(serving.sources)), ("events", describe_events(serving))]
    elif status.rounds:
        rows.append(("rounds", f"{status.round} of {status.rounds}"))
    # A helper computes later layers of a served model for another node, and takes no requests itself.
    helper_count = sum(server.state == "helping" for server in serving.nodes) if serving else 0
    rows += [
        ("nodes", f"{status.nodes}, and {helper_count} helping" if helper_count else str(status.nodes)),
        ("wall time", format_duration(status.wall_s)),
    ]
    if status.sealed:  # encrypted end to end
        rows.append(("messages", "sealed"))
    if status.privacy:
        rows.append(("privacy", status.privacy.text))
    if status.module:  # the model's code, which was shipped to the nodes
        rows.append(("module", status.module.title))
    if status.version:
        rows.append(("model in the registry", status.version))
    if status.heads_with_data:  # a sentence saying that the nodes which aggregate a cluster also train
        rows.append(("note", status.heads_with_data))
    rows += participation_rows(status)
    rows += movement_summary_rows(status.rows_moved)
    if details:
        rows += prediction_rows(status.plan, takes_steps=not is_from_sums(status.spec.get("model") or {}))
    rows += [("transfer", line) for line in transfer_lines(status)]
    if status.link_bytes:
        rows += link_rows(status.link_bytes)
    # The planes are the routes of the messages. "d2d" is device to device, within a local network.
    by_plane = {"up": sent_bytes.up, "down": sent_bytes.down, "d2d": sent_bytes.d2d, "broadcast": sent_bytes.cast}
    rows += [(f"bytes {plane}", format_bytes(count)) for plane, count in by_plane.items() if count]
    total_text = format_bytes(sent_bytes.total)
    if status.link_bytes and status.link_bytes.sent:
        total_text += " of queued messages"
    if sent_bytes.ideal and details:
        total_text += f" ({sent_bytes.total / sent_bytes.ideal:.3f} times the tensors alone)"
    rows.append(("bytes in all", total_text))
    uncompressed_bytes = status.byte_parts.dense  # known only for a job with compression
    if details or uncompressed_bytes:
        rows += byte_breakdown_rows(status.byte_parts, sent_bytes.total)
    if (step := status.step_bytes) is not None and (details or step.compared):
        rows += _step_bytes_rows(step, status.wall_s)
    rows += [(f"budget {use.budget}", _budget_use_text(use)) for use in status.budgets]
    return [*rows, *energy_rows(status.energy_j, "serving" if status.serving else "training")]


def _budget_use_text(use: BudgetUse) -> str:
    """Say how much of a limit on energy, bytes or time the job has used. `use.budget` is the name of the limit."""
    if use.used is None:
        return "unknown"
    is_energy = "joules" in use.budget
    format_amount: Callable[[float], str]
    if is_energy:
        format_amount = joules_text
    elif "bytes" in use.budget:
        format_amount = format_bytes
    else:
        format_amount = format_duration
    text = f"{format_amount(use.used)} of {format_amount(use.limit)} ({use.ratio or 0.0:.0%})"
    return f"{text}, including preparation and idle time" if is_energy and use.used else text


def prediction_rows(plan: PlanReport | None, takes_steps: bool = True) -> list[tuple[str, str]]:
    """Return rows with the plan that places the job's work on nodes, and with the time of one training step.

    The time reads like '14.0 ms measured, 12.3 ms predicted (-12 %)'. The percentage is left out if the fixed costs of
    messaging dominate a step.
    """
    if plan is None:
        return []
    if not takes_steps:
        return [("plan", plan.predicted.title)]
    text = f"{format_step_time(plan.predicted.step_s)} predicted"
    if plan.measured is not None:
        text = f"{format_step_time(plan.measured.step_s)} measured, {text}"
    if plan.predicted.dominated_by_messaging:
        text += ", dominated by messaging"
    elif plan.error is not None:  # the relative error of the prediction
        text += f" ({round(100 * plan.error):+d} %)"
    return [("plan", plan.predicted.title), ("time per step", text)]


def _step_bytes_rows(step: StepBytes, wall_s: float) -> Iterator[tuple[str, str]]:
    """Yield rows that compare the measured bytes of a training step with those that the formulas give.

    `step.step` is the method's word for a step, and `step.compared` holds further calculated byte counts by title.
    `step.error` is (measured - formula) / formula, and `step.tensors` the part of the measured bytes that is tensors.
    """
    text = f"{format_bytes(step.formula)} by formula"
    if step.measured is not None:
        text = f"{format_bytes(step.measured)} measured, {text}"
    if step.error is not None and step.tensors is not None:
        text += f", {100 * step.error:+.1f} % (tensors alone {100 * (step.tensors / step.formula - 1):+.1f} %)"
    if step.paper is not None:
        text += f"; the source paper's formula gives {format_bytes(step.paper)}"
    if step.compared and wall_s:
        yield f"{step.step}s", f"{step.steps:.0f}, {step.steps / wall_s:.1f} per second"
    yield f"bytes per {step.step}", text
    for title, sent_bytes in step.compared.items():
        yield f"  {title}", f"{format_bytes(sent_bytes)} by formula"


def summary_lines(status: JobStatus, details: bool = True, *extra_rows: tuple[str, str]) -> list[str]:
    """Return the results and costs of a job, with `extra_rows` added to its table."""
    return result_lines(status, [*summary_rows(status, details), *extra_rows])


def result_lines(status: JobStatus, rows: Sequence[tuple[str, str]]) -> list[str]:
    """Return the job's report and a table of these rows. A job that runs has only parts of a report."""
    table = align_columns(rows)
    pair_lines = heat_map_lines(status.pairs)  # a value for each pair of nodes, if the method reports one
    if status.report:
        return [*report_lines(status.report, details=True), "", *table, *pair_lines]
    return [
        *table,
        *baseline_lines(status.baseline),
        *pair_lines,
        *class_metric_lines(status.class_metrics),
        *detection_metric_lines(status.detection_metrics),
    ]


def job_status_lines(status: JobStatus, details: bool = True) -> Iterator[str]:
    """Yield the lines of `fogctl job status`. `details` is that of `summary_rows`."""
    if status.serving is not None:
        yield f"{status.job} ({status.method}): {status.line}"
        wait_lines = [_wait_line(wait) for wait in status.waits if wait.who]  # only the waits for particular nodes
        warnings = [f"warning: {warning}" for warning in status.warnings]
        for line in (*wait_lines, *warnings, *summary_lines(status)):
            yield f"  {line}"
        if status.serving.nodes:
            yield from ("", *server_lines(status.serving, "  "))
        return
    problems_text = "; ".join(status.problems)
    if status.state in ENDED_STATES or not status.waits:
        heading = status.line.removesuffix(f": {problems_text}") if problems_text else status.line
    else:
        heading = f"running, round {status.round}" if status.state == RUNNING else STATE_MESSAGES[status.state]
    time_left = time_left_text(status, status.history)
    yield f"{status.job} ({status.method}): {heading}" + (f"; {time_left}" if time_left else "")
    for wait in status.waits:
        yield f"  {_wait_line(wait).removeprefix(f'{heading}: ')}"
    for problem in _unmentioned_problems(status, [heading, *(wait.what for wait in status.waits)]):
        yield f"  problem: {problem}"
    yield from (f"  warning: {warning}" for warning in status.warnings)
    yield from (f"  note: {note}" for note in status.notes or ())
    if status.limit:
        yield f"  {status.limit.text}"
    if status.watching:  # nodes that joined late, and wait for a slot
        yield f"  no slot is free for {', '.join(status.watching)}: they stand by for the next one"
    yield from (f"  {line}" if line else "" for line in summary_lines(status, details))
    if details and status.chain:
        yield from ("", *(f"  {line}" for line in chain_lines(status.chain)))
    if status.tasks:
        columns = ("task", "role", "node", "tier", "site", "state", "round", "memory")
        rows = [
            (
                task.task,
                task.role,
                task.node,
                task.tier,
                task.site,
                _task_state(task, status),
                str(task.round),
                format_bytes(task.rss_bytes),
            )
            for task in status.tasks
        ]
        yield ""
        yield from format_table(columns, rows, optional_columns=("role", "tier", "site"), indent="  ")
        yield from (f"  {task.task}: {task.note}" for task in status.tasks if task.note)


def problem_lines(status: JobStatus) -> list[str]:
    """List the problems of an ended job that its status line does not mention."""
    return [f"problem: {problem}" for problem in _unmentioned_problems(status, [status.line])]


def _unmentioned_problems(status: JobStatus, shown_lines: Sequence[str]) -> list[str]:
    """Return the problems whose cause appears in none of `shown_lines`.

    A problem has the form 'NODES: CAUSE', which may be followed by ' (on NODE; similar on the others)'.
    """
    shown_text = mask_paths_and_numbers("\n".join(shown_lines))
    unmentioned = []
    for problem in status.problems:
        without_nodes = problem.split(": ", 1)[-1]
        cause, _, _ = without_nodes.partition(" (on ")
        if mask_paths_and_numbers(cause) not in shown_text:
            unmentioned.append(problem)
    return unmentioned


def _task_state(task: TaskInfo, status: JobStatus) -> str:
    if status.state in ENDED_STATES:
        return "ended"
    if status.state in (PAUSED, QUEUED):
        return status.state
    if task.live:
        return "live"
    return task.phase or "not there yet"


def _round_line(entry: RoundInfo, status: JobStatus) -> str:
    metric_texts = [
        f"{metric_label(metric)} {format_metric(entry.numbers, metric)}"
        for metric in status.headline
        if entry.numbers.get(metric.name) is not None
    ]
    if entry.evaluated_peer:  # the metrics are those of a single node's model
        metric_texts.append(f"(evaluated {evaluated_peer_text(entry)})")
    return "  ".join(
        [
            f"round {entry.round}/{status.rounds}",
            *metric_texts,
            format_count(entry.updates, "update"),
            f"so far {bytes_so_far(entry)}, {format_duration(entry.wall_s)}",
        ]
    )


def _wait_line(wait: WaitInfo) -> str:
    """Describe a wait with its deadline and its duration so far.

    An example is '3 of 4 updates, closes in 12 s at the latest (for 4 s so far)'.
    """
    if wait.since_s < 1:
        elapsed_text = ""
    elif wait.since_s < 60:
        elapsed_text = f"for {wait.since_s:.0f} s"
    else:
        elapsed_text = f"for {format_duration(wait.since_s)}"
    if wait.until_s is None:
        return f"{wait.what} {elapsed_text}".rstrip()
    # Some texts, such as "it moves to another node in", are written to be continued by the time.
    separator = " " if wait.what.endswith(" in") else ", "
    deadline_text = f"{wait.what}{separator}{max(0.0, wait.until_s):.0f} s at the latest"
    return f"{deadline_text} ({elapsed_text} so far)" if elapsed_text else deadline_text


def recent_round_s(rounds: Sequence[RoundInfo]) -> float | None:
    """Return the mean duration of the recent rounds, or None before the first.

    The first round includes the start, so it counts only while it is the only one. A round that took over three times
    as long as any other is left out, because a pause or an outage says nothing about those to come.
    """
    recent = rounds[-RECENT_ROUNDS - 1 :]
    durations = sorted(
        (later.wall_s - earlier.wall_s) / (later.round - earlier.round)
        for earlier, later in pairwise(recent)
        if later.round > earlier.round
    )
    if not durations:
        return recent[-1].wall_s / max(1, recent[-1].round) if recent else None
    if len(durations) == RECENT_ROUNDS and durations[-1] > 3 * durations[-2]:
        durations.pop()
    return sum(durations) / len(durations)


def time_left_text(status: JobStatus, rounds: Sequence[RoundInfo]) -> str | None:
    """Return a text such as 'about 36 s left', or None if the job is not running, has just begun or is nearly done."""
    round_s = recent_round_s(rounds) if len(rounds) > 1 else None
    if status.state != RUNNING or round_s is None:
        return None
    # The history may lag behind the open round.
    closed_rounds = max(rounds[-1].round, status.round - 1)
    left_s = (status.rounds - closed_rounds) * round_s
    if left_s < MIN_SHOWN_LEFT_S:
        return None
    if left_s < 120:
        return f"about {left_s:.0f} s left"
    return f"about {left_s / 60:.0f} min left" if left_s < 3600 else f"about {format_duration(left_s)} left"


def is_ordinary_wait(wait: WaitInfo, rounds: Sequence[RoundInfo]) -> bool:
    """Whether this is a round's wait for its nodes, and has not lasted much longer than recent rounds did."""
    if not (wait.minor or _COUNTING_WAIT.match(wait.what)):
        return False
    round_s = recent_round_s(rounds)
    return wait.since_s < (FIRST_ROUND_WAIT_S if round_s is None else max(MIN_UNUSUAL_WAIT_S, 2 * round_s))
