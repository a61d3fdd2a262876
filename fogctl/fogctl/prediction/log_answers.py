"""Gives the replay of a log the form of the other answers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fog_learning.job.table_format import TableFormat
from fogctl.prediction.log_options import LogOptions
from foglearn.log_replay import LogReplay
from foglearn.prediction import ServedModel


def log_answers(
    model: ServedModel,
    files: Sequence[Path],
    format: TableFormat,
    options: LogOptions,
    draw: Path | None,
    id: str,
    deadline_s: float,
) -> dict[str, Any]:
    """Return the data for --json. Raises ConfigError if the log does not fit the model."""
    replay = LogReplay(model, files, format, options.machine, id, deadline_s, draw)
    answers = [] if options.alarms_only else [answer for batch in replay.answers() for answer in batch]
    outputs = {name: [answer[name] for answer in answers] for name in ("score", "anomaly")}
    return replay.report() | {"answers": answers, "column_order": None, "outputs": outputs}
