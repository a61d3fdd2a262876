"""Progress of long work with an estimate of the time left, on standard error: a bar on a terminal, plain lines elsewhere.

with ProgressView() as view:
    view.show("digits", 0.25, "round 5 of 20")
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from textwrap import shorten
from typing import TYPE_CHECKING, Final, Self

from msgspec import Struct
from msgspec.structs import replace

from fogctl.show.output import duration, visible, write_note

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

TICK_S: Final = 0.25
LINE_S: Final = (5.0, 60.0)
"""Shortest and longest time between two plain lines; in between it is a tenth of the time so far."""
MEASURED_S: Final = 1.0
"""Time over which the pace is measured before there is an estimate."""
BAR_COLUMNS: Final = 20


class WorkDone(Struct, frozen=True):
    """How far one piece of work is. Times are seconds of a monotonic clock."""

    title: str
    began: float
    fraction: float
    count: str = ""
    """'round 5 of 20'."""
    detail: str = ""
    first: tuple[float, float] | None = None
    """(time, fraction) of the first advance. The pace counts from there, without start-up and without work that was resumed."""

    def advanced(self, now: float, fraction: float, count: str, detail: str) -> WorkDone:
        first = self.first or ((now, fraction) if fraction > self.fraction else None)
        return replace(self, fraction=fraction, count=count, detail=detail, first=first)

    def left_s(self, now: float) -> float | None:
        """Seconds until the end at the mean pace so far; None while the pace is unknown, and at the end."""
        if self.first is None or now - self.first[0] < MEASURED_S or not self.first[1] < self.fraction < 1:
            return None
        return (now - self.first[0]) * (1 - self.fraction) / (self.fraction - self.first[1])

    def times(self, now: float) -> str:
        """'12 s so far, about 36 s left'."""
        spent, left = _rounded(now - self.began), self.left_s(now)
        if self.fraction >= 1:
            return f"took {spent}"
        return f"{spent} so far" if left is None else f"{spent} so far, about {_rounded(max(1.0, left))} left"

    def line(self, now: float) -> str:
        return f"{self.title}: {self.count}, {self.times(now)}" + (f" ({self.detail})" if self.detail else "")


class ProgressView:
    """Shows the newest state from a thread of its own, so that the time goes on while the work is silent."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._work: WorkDone | None = None
        self._live: Live | None = None
        self._line_at = 0.0
        self._closed = threading.Event()
        self._ticking = threading.Lock()
        self._ticker = threading.Thread(target=self._run, name="progress", daemon=True)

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
        """fraction: 0 to 1. Another title, or progress after the end, begins a new piece of work; its beginning and its end show at once."""
        now, old = self._clock(), self._work
        if old is None or old.title != title or fraction < 1 <= old.fraction:
            self._draw(now, work := WorkDone(title, now, fraction, count, detail))
        else:
            work = old.advanced(now, fraction, count, detail)
            if old.fraction < 1 <= fraction:
                self._draw(now, work)
        self._work = work

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave the terminal to somebody else during the block."""
        with self._ticking:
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
        now, work = self._clock(), self._work
        if work is not None and work.fraction < 1 and (self._live is not None or now >= self._line_at):
            self._draw(now, work)

    def _run(self) -> None:
        while not self._closed.wait(TICK_S):
            with self._ticking:
                self.tick()

    def _draw(self, now: float, work: WorkDone) -> None:
        if self._live is not None:
            self._live.update(_bar(work, now, self._live.console.width) if work.fraction < 1 else "", refresh=True)
        if self._live is None or work.fraction >= 1:
            self._line_at = now + min(max(LINE_S[0], (now - work.began) / 10), LINE_S[1])
            write_note(work.line(now))


def _bar(work: WorkDone, now: float, width: int) -> RenderableType:
    from rich.console import Group
    from rich.progress_bar import ProgressBar
    from rich.table import Table

    row = Table.grid(padding=(0, 2))
    row.add_row(ProgressBar(total=1, completed=work.fraction, width=BAR_COLUMNS), f"{int(100 * work.fraction)} %", work.times(now))
    head = f"{work.title}: {work.count}" + (f"; {work.detail}" if work.detail else "")
    return Group(visible(shorten(head, max(width, BAR_COLUMNS), placeholder=" …")), row)


def _rounded(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 60 else duration(seconds)
