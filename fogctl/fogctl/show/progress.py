"""Shows the progress of a long fogctl command on standard error, with an estimate of the time left.

A terminal gets a bar, and any other output gets plain lines.

Example:
    with ProgressView() as view:
        view.show("digits", 0.25, "round 5 of 20")
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from textwrap import shorten
from typing import TYPE_CHECKING, Final, Self

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.text import format_duration
from fogctl.show.output import format_bytes, safe_rich_text, write_note, write_passing_line

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

    from foglearn.long_work import Progress

TICK_S: Final = 0.25
"""How often the background thread wakes up to draw."""
LINE_INTERVAL_RANGE_S: Final = (5.0, 60.0)
"""The shortest and the longest time between two plain lines. Within that range it is a tenth of the elapsed time."""
MIN_ESTIMATE_WINDOW_S: Final = 1.0
"""How long the pace must have been measured before the time left is estimated."""
BAR_COLUMNS: Final = 20
TERMINAL_DELAY_S: Final = 1.5
PLAIN_DELAY_S: Final = 15.0
"""How long work must have lasted before a `TimeLeftLine` appears on a terminal, and on any other output."""


class WorkProgress(Struct, frozen=True):
    """How far one piece of work is. Times are seconds of a monotonic clock."""

    title: str
    started_at: float
    fraction: float
    count: str = ""
    """The progress in words, such as 'round 5 of 20'."""
    detail: str = ""
    first_advance: tuple[float, float] | None = None
    """The time and the fraction at which the work first advanced. The pace is measured from there, which leaves out
    start-up time and resumed work.
    """

    def with_progress(self, now: float, fraction: float, count: str, detail: str) -> WorkProgress:
        first_advance = self.first_advance
        if first_advance is None and fraction > self.fraction:
            first_advance = (now, fraction)
        return replace(self, fraction=fraction, count=count, detail=detail, first_advance=first_advance)

    def remaining_s(self, now: float) -> float | None:
        """Estimate the seconds left from the mean pace. Returns None while the pace is unknown, and at the end."""
        if self.first_advance is None:
            return None
        first_time, first_fraction = self.first_advance
        measured_s = now - first_time
        if measured_s < MIN_ESTIMATE_WINDOW_S or not first_fraction < self.fraction < 1:
            return None
        return measured_s * (1 - self.fraction) / (self.fraction - first_fraction)

    def timing_text(self, now: float) -> str:
        """Return a text such as '12 s so far, about 36 s left'."""
        elapsed = format_duration(round(now - self.started_at))
        remaining_s = self.remaining_s(now)
        if self.fraction >= 1:
            return f"took {elapsed}"
        if remaining_s is None:
            return f"{elapsed} so far"
        return f"{elapsed} so far, about {format_duration(max(1, round(remaining_s)))} left"

    def line(self, now: float) -> str:
        return f"{self.title}: {self.count}, {self.timing_text(now)}" + (f" ({self.detail})" if self.detail else "")


class ProgressView:
    """Draws the latest progress from a background thread, so that the clock keeps running between reports."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._work: WorkProgress | None = None
        self._live: Live | None = None
        self._next_line_at = 0.0
        self._closed = threading.Event()
        self._tick_lock = threading.Lock()
        self._ticker = threading.Thread(target=self._tick_loop, name="progress", daemon=True)

    def __enter__(self) -> Self:
        if sys.stderr.isatty():
            from rich.console import Console
            from rich.live import Live

            if (console := Console(stderr=True)).is_interactive:
                self._live = Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False)
                self._live.start()
        self._ticker.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._closed.set()
        self._ticker.join()
        if self._live is not None:
            self._live.stop()

    def show(self, title: str, fraction: float, count: str, detail: str = "") -> None:
        """Report progress as a fraction from 0 to 1.

        A new title, or progress after the end, starts a new piece of work. Its start and its end are drawn at once.
        """
        now = self._clock()
        previous = self._work
        if previous is None or previous.title != title or (previous.fraction >= 1 and fraction < 1):
            work = WorkProgress(title, now, fraction, count, detail)
            self._draw(now, work)
        else:
            work = previous.with_progress(now, fraction, count, detail)
            has_just_finished = previous.fraction < 1 and fraction >= 1
            if has_just_finished:
                self._draw(now, work)
        self._work = work

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop drawing inside the `with` block, so that other code can use the terminal."""
        with self._tick_lock:
            if self._live is not None:
                self._live.update("")
                self._live.stop()
            try:
                yield
            finally:
                if self._live is not None:
                    self._live.start()

    def tick(self) -> None:
        """Refresh the bar, or print a plain line if one is due."""
        now = self._clock()
        work = self._work
        if work is not None and work.fraction < 1 and (self._live is not None or now >= self._next_line_at):
            self._draw(now, work)

    def _tick_loop(self) -> None:
        while not self._closed.wait(TICK_S):
            with self._tick_lock:
                self.tick()

    def _draw(self, now: float, work: WorkProgress) -> None:
        if self._live is not None:
            self._live.update(
                _render_bar(work, now, self._live.console.width) if work.fraction < 1 else "", refresh=True
            )
        if self._live is None or work.fraction >= 1:
            min_interval_s, max_interval_s = LINE_INTERVAL_RANGE_S
            self._next_line_at = now + min(max(min_interval_s, (now - work.started_at) / 10), max_interval_s)
            write_note(work.line(now))


class TimeLeftLine:
    """Shows the reports of `foglearn.long_work` with the time left. Short work shows nothing.

    A terminal gets one line, which is rewritten and finally erased. Other outputs get lines at growing intervals.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._work: WorkProgress | None = None
        self._next_draw_at = 0.0

    def __call__(self, progress: Progress | None) -> None:
        if progress is None:
            self._work = None
            write_passing_line("")
            return
        now = self._clock()
        is_terminal = sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
        fraction = min(1.0, progress.done / progress.total) if progress.total else 1.0
        if self._work is None:
            self._work = WorkProgress(progress.title, now, fraction)
            terminal_delay_s = 0.0 if progress.unit == "seconds" else TERMINAL_DELAY_S
            self._next_draw_at = now + (terminal_delay_s if is_terminal else PLAIN_DELAY_S)
        work = self._work = self._work.with_progress(now, fraction, _count_text(progress), "")
        if now < self._next_draw_at or fraction >= 1:
            return
        line = work.line(now)
        if progress.unit == "seconds":  # the time left is known
            line = f"{work.title}: about {format_duration(max(1, round(progress.total - progress.done)))} left"
        if is_terminal:
            self._next_draw_at = now + TICK_S
            write_passing_line(line)
        else:
            self._next_draw_at = now + max(PLAIN_DELAY_S, (now - work.started_at) / 4)
            write_note(line)


def _count_text(progress: Progress) -> str:
    if progress.unit == "bytes":
        return f"{format_bytes(progress.done)} of {format_bytes(progress.total)}"
    return f"{progress.done:.0f} of {progress.total:.0f} {progress.unit}"


def _render_bar(work: WorkProgress, now: float, width: int) -> RenderableType:
    from rich.console import Group
    from rich.progress_bar import ProgressBar
    from rich.table import Table

    row = Table.grid(padding=(0, 2))
    row.add_row(
        ProgressBar(total=1, completed=work.fraction, width=BAR_COLUMNS),
        f"{int(100 * work.fraction)} %",
        work.timing_text(now),
    )
    heading = f"{work.title}: {work.count}" + (f"; {work.detail}" if work.detail else "")
    return Group(safe_rich_text(shorten(heading, max(width, BAR_COLUMNS), placeholder=" …")), row)
