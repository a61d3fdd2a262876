"""Prints the output of fogctl, the command-line client of the coordinator, and formats common values.

With --json, standard output gets only one JSON object (the envelope), which wraps the result or the error. Otherwise
results go to standard output, and notes and errors to standard error. Lines are fitted to a terminal, but left intact
for a pipe. Text may come from other nodes, so `printable` keeps control characters from reaching the terminal.
"""

from __future__ import annotations

import json
import math
import shutil
import sys
import time
import traceback
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from fog_common.cli import json_envelope, standard_streams
from fog_common.privacy.error_bar import ERROR_BAR, ERROR_BAR_EXPLANATION, error_bar_text
from fog_common.wire.api.jobs import JobSummary, MetricInfo
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.states import ONLINE
from fog_common.wire.text import format_duration, printable
from fogctl.show.layout import Cells, fit_table, split_table, wrap_line

if TYPE_CHECKING:
    from rich.text import Text

SPARKLINE_BARS: Final = "▁▂▃▄▅▆▇█"


@dataclass(slots=True)
class Output:
    """Prints one command's result, notes and errors, either as text or as JSON."""

    json: bool = False
    debug: bool = False

    @property
    def is_interactive(self) -> bool:
        """Whether stdout is a terminal, on which progress may be refreshed."""
        return not self.json and sys.stdout.isatty()

    @property
    def can_ask(self) -> bool:
        """Whether a person is at the terminal, who can answer a question."""
        return not self.json and sys.stdin.isatty()

    def result(self, data: Any, lines: Iterable[str] = (), wrap: bool = True) -> None:
        """Print the command's result: `data` with --json, and otherwise `lines`.

        `data` is a reply of the coordinator, or plain Python values. Pass `wrap=False` for lines that will be copied
        into a shell.
        """
        if self.json:
            write_line(json_envelope.success_json(reply_to_json(data) if isinstance(data, Struct) else data))
            return
        if wrap and (width := screen_width()) < sys.maxsize:
            lines = (part for line in lines for part in wrap_line(line, width))
        sys.stdout.writelines(f"{line if line.isprintable() else printable(line, len(line))}\n" for line in lines)
        sys.stdout.flush()

    def table(
        self, data: Any, columns: Sequence[str], rows: Cells, empty_text: str, optional_columns: Sequence[str] = ()
    ) -> None:
        """Print the result as a table, or `empty_text` if it has no rows. See `format_table` for `optional_columns`."""
        self.result(data, format_table(columns, rows, optional_columns) if rows and not self.json else [empty_text])

    def note(self, text: str) -> None:
        """Print a note on progress, which is not part of the result and is left out with --json."""
        if not self.json:
            write_note(text)

    def error(self, error: BaseException, exit_code: int) -> None:
        """Print an error in one line for each of its problems, with a traceback only with --debug."""
        if self.debug:
            for line in "".join(traceback.format_exception(error)).splitlines():
                write_note(line)
        if self.json:
            write_line(json_envelope.error_json(error, exit_code))
        elif isinstance(error, KeyboardInterrupt):  # a stop that the user asked for
            write_note(json_envelope.one_line(error))
        else:
            problems = getattr(error, "details", {}).get("problems") or [json_envelope.one_line(error)]
            for problem in problems:
                write_note(f"error: {problem}")


def safe_rich_text(text: str, style: str = "") -> Text:
    """Return a rich Text without escape sequences, which rich itself would let through."""
    from rich.text import Text

    return Text(printable(text, len(text)), style=style)


def screen_width() -> int:
    """Return the width of the terminal. For a pipe or a file, it is unlimited."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize


def format_table(
    columns: Sequence[str], rows: Cells, optional_columns: Sequence[str] = (), indent: str = ""
) -> list[str]:
    """Return a header and one line for each row, fitted to the terminal.

    A narrow terminal drops `optional_columns` first, in their order. A last line names the columns that had no room.
    """
    table, hidden_columns = fit_table([columns, *rows], screen_width() - len(indent), optional_columns)
    note = [f"(no room for {', '.join(hidden_columns)}; `| cat` shows all)"] if hidden_columns else []
    return [indent + line for line in (*align_columns(table), *note)]


def format_full_table(columns: Sequence[str], rows: Cells) -> list[str]:
    """Return a table that loses nothing. Columns that do not fit follow below, with the first columns repeated."""
    lines: list[str] = []
    for part in split_table([columns, *rows], screen_width()):
        if lines:
            lines.append("")
        lines += align_columns(part)
    return lines


def align_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Pad each column to its widest cell, and separate the columns by two spaces."""
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def format_bytes(byte_count: float | None) -> str:
    """Format 1536 as '1.5 KiB', and None as '-'."""
    if byte_count is None:
        return "-"
    value = float(byte_count)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if abs(value) < 1024 or unit == "TiB":
            break
        value /= 1024
    return f"{value:.0f} B" if unit == "B" else f"{value:.1f} {unit}"


def format_timestamp(timestamp: float) -> str:
    """Format a Unix time as local time, as in '2026-03-01 12:00:00'."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(timestamp))


def node_state_text(state: str, draining: bool, stopped: bool = False, revoked: bool = False) -> str:
    """Return a node's state for a table.

    It is 'draining' for an online node whose work is being moved away, 'stopped' after a clean shutdown, and 'revoked'
    if the node's access to the fleet has been withdrawn.
    """
    if revoked:
        return "revoked"
    if stopped:
        return "stopped"
    return "draining" if draining and state == ONLINE else state


def rounds_text(job: JobSummary) -> str:
    """Return the progress, as in '3/30', or '-' for a serving job."""
    return f"{job.round}/{job.rounds}" if job.rounds else "-"


def format_literal(value: Any) -> str:
    """Format a value as it would be written in a job file."""
    return (
        value
        if isinstance(value, str) and value
        else json.dumps(value, default=json_envelope.json_value, ensure_ascii=False)
    )


def format_number(value: float | None, digits: int = 4) -> str:
    return "-" if value is None else f"{value:.{digits}f}"


def format_score(value: float | None) -> str:
    """Format a number with four decimals, or with three significant digits if it is small, as in '0.00123'."""
    if value is not None and 1e-6 <= abs(value) < 0.01:
        return format_number(value, 2 - math.floor(math.log10(abs(value))))
    return format_number(value)


def format_metric_value(value: float | None, unit: str) -> str:
    """Format a metric for its unit, as in '0.9125', '1.5 KiB', '1 min 15 s' or '12 J'. None becomes '-'."""
    if value is None or not unit:
        return format_score(value)
    if unit == "B":
        return format_bytes(value)
    if unit == "s":
        return format_duration(value)
    return f"{value:.4g} {unit}"


def format_metric(metrics: Mapping[str, float | None], metric: MetricInfo) -> str:
    """Format one of these metrics with its error bar, if it has one, as in '0.9125 ± 0.0080'.

    An error bar comes from the noise of differential privacy, and is stored among the metrics under the name ERROR_BAR.
    """
    return format_metric_value(metrics.get(metric.name), metric.unit) + error_bar_text(metric.name, metrics)


def format_named_metrics(metrics: Mapping[str, float]) -> list[str]:
    """Format each metric after its name, as in 'accuracy 0.9125 ± 0.0080'."""
    return [
        f"{name} {format_number(value)}{error_bar_text(name, metrics)}"
        for name, value in metrics.items()
        if name != ERROR_BAR
    ]


def error_bar_rows(metrics: Mapping[str, float]) -> list[tuple[str, str]]:
    """Return a table row that explains the error bar, or no row if the metrics have none."""
    return [("error bar", ERROR_BAR_EXPLANATION)] if ERROR_BAR in metrics else []


def metric_label(metric: MetricInfo) -> str:
    """Return a short label: the metric's name if its title starts with that, and otherwise the title."""
    return metric.name if metric.title.startswith(metric.name) else metric.title


def format_step_time(seconds: float) -> str:
    """Format a short duration, such as that of a training step, as in '12.3 ms' or '1.25 s'."""
    return f"{seconds * 1000:.1f} ms" if seconds < 1 else f"{seconds:.2f} s"


def write_line(line: str) -> None:
    """Print one line to standard output. JSON passes unchanged: its escapes are printable."""
    print(printable(line, len(line)), flush=True)  # noqa: T201


def write_wrapped(line: str) -> None:
    """Print a line, broken between words if the terminal is too narrow."""
    for part in wrap_line(line, screen_width()):
        write_line(part)


_passing_line: Final[list[str]] = []
"""The unfinished line that is on the terminal, if there is one."""


def write_passing_line(line: str) -> None:
    """Show a line on the terminal of standard error, until the next such line or note replaces it. '' erases it."""
    if line or _passing_line:
        _passing_line[:] = [line] if line else []
        sys.stderr.write(f"\r\x1b[K{printable(line, len(line))[: shutil.get_terminal_size().columns - 1]}")
        sys.stderr.flush()


def write_warning(text: str) -> None:
    """Print a warning to standard error, also with --json."""
    write_note(f"warning: {text}")


def write_note(line: str) -> None:
    """Print a line to standard error. The command carries on even if the reader has closed the pipe."""
    write_passing_line("")
    try:
        print(printable(line, len(line)), file=sys.stderr, flush=True)  # noqa: T201
    except BrokenPipeError:
        standard_streams.redirect_to_devnull(2)
