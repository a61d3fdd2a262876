"""Turns a job's rounds into flat records, and reports progress as they arrive, for users of the Python API."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from fog_common.privacy.error_bar import error_bar_text
from fog_common.wire.api.jobs import JobStatus, RoundInfo
from fog_common.wire.api.states import ENDED_STATES, RUNNING
from fog_common.wire.text import MAX_TEXT_LENGTH, printable
from foglearn.job_warnings import NoteDeduplicator, WarningDeduplicator

Record: TypeAlias = dict[str, Any]
Progress: TypeAlias = bool | Callable[[Record], object]
COUNT_FIELDS: Final = ("updates", "examples")
"""The numbers of the nodes' model updates and of the training examples that went into a round."""
COST_FIELDS: Final = ("wall_s", "bytes", "joules", "round_bytes", "round_joules", "counted")


def round_records(status: JobStatus, costs: bool = True) -> list[Record]:
    """Return one flat dict per round, with the keys of `fogctl job history --json`.

    All dicts have the same keys, and a value that a round lacks is None. `costs` adds the time, bytes and energy.
    """
    empty_metrics = dict.fromkeys(name for entry in status.history for name in entry.numbers)
    return [_round_record(entry, empty_metrics, costs) for entry in status.history]


def _round_record(entry: RoundInfo, empty_metrics: dict[str, None], costs: bool) -> Record:
    cost_fields = COST_FIELDS if costs else ()
    fields = {name: getattr(entry, name) for name in ("round", *COUNT_FIELDS, *cost_fields)}
    # Nodes choose the names of metrics, so the fixed fields come last and cannot be overwritten. "round" also comes
    # first, to make it the first column.
    return {
        "round": entry.round,
        **empty_metrics,
        **entry.numbers,
        **fields,
    }


class ProgressReporter:
    """Reports each round once and in order, either to a callback or as a line on standard error."""

    def __init__(self, progress: Progress, costs: bool = True) -> None:
        if not isinstance(progress, bool) and not callable(progress):
            raise TypeError(
                f"progress: expected True, False or a function, got {progress!r}; "
                "a time limit is given as timeout=SECONDS"
            )
        self._progress = progress
        self._costs = costs
        self._state = ""
        self._warnings = WarningDeduplicator()
        self._notes = NoteDeduplicator()
        self.last_round = 0

    def log(self, text: str, max_length: int = 500) -> None:
        if self._progress is True:
            sys.stderr.write(printable(text, max_length) + "\n")  # without control characters, and shortened

    def report(self, status: JobStatus, final: bool = False) -> None:
        """Report the new rounds of a status.

        Unless `final` is set, a round is held back until all nodes have reported its bytes and joules.
        """
        for warning in self._warnings.new_in_status(status):
            warnings.warn(f"{status.job}: {warning}", stacklevel=3)
        for note in self._notes.new_in_status(status):
            self.log(f"note: {note}", MAX_TEXT_LENGTH)
        for entry in status.history:
            if entry.round <= self.last_round:
                continue
            if entry.counted == "pending" and not final:
                break
            self.last_round = entry.round
            if callable(self._progress):
                self._progress(_round_record(entry, {}, self._costs))
            names = [metric.name for metric in status.headline if entry.numbers.get(metric.name) is not None]
            # A metric that has noise for privacy gets a suffix such as " ± 0.0080".
            values = [f"{name} {entry.numbers[name]:.4g}{error_bar_text(name, entry.numbers)}" for name in names]
            self.log(f"{status.job}: " + ", ".join([f"round {entry.round} of {status.rounds}", *values]))
        if status.state not in (self._state, RUNNING, *ENDED_STATES):
            self.log(f"{status.job}: {status.line}")
        self._state = status.state
