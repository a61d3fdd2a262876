"""Draws the signals of a replayed log above its score, with the alarms shaded."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.text import printable
from foglearn.log_replay.series_replay import SeriesReplay, Span, thinned

MAX_SIGNALS: Final = 8


def draw_replays(replays: Sequence[SeriesReplay], features: Sequence[str], folder: Path) -> list[Path]:
    """Write a PNG file for each series that has answers."""
    files: list[Path] = []
    for replay in (each for each in replays if each.windows):
        name = re.sub(
            r"[^\w-]+", "_", "-".join(filter(None, (replay.log.location.stem[:40], replay.series.group[:40])))
        )
        file = folder.expanduser() / f"{name}.png"
        files.append(file.with_name(f"{name}.{len(files)}.png") if file in files else file)
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            _figure(replay, features).savefig(files[-1], dpi=110)
        except OSError as error:
            raise ConfigError(f"--draw: {files[-1]} cannot be written: {error.strerror}") from None
    return files


def _figure(replay: SeriesReplay, features: Sequence[str]) -> Any:
    from matplotlib.dates import AutoDateLocator, ConciseDateFormatter
    from matplotlib.figure import Figure

    present = np.flatnonzero(replay.is_needed).tolist()
    columns = sorted(sorted(present, key=lambda column: -replay.blame[features[column]])[:MAX_SIGNALS])
    parts = (thinned(rows.times, rows.values, replay.series.rows) for rows, _ in replay.log.parts(replay.series))
    times, values = map(np.concatenate, zip(*parts, strict=True))
    unit = 86_400 if replay.has_timestamps else 1  # matplotlib counts days since 1970
    figure = Figure(figsize=(12, 2.2 + 1.3 * len(columns)), layout="constrained")
    *signals, score = charts = figure.subplots(len(columns) + 1, sharex=True)
    for chart, column in zip(signals, columns, strict=True):
        chart.plot(times / unit, values[:, column], linewidth=0.7)
        chart.set_title(printable(features[column], 80), loc="left", fontsize=10, parse_math=False)
    times, ratios = map(np.concatenate, zip(*replay.ratios, strict=True))
    score.semilogy(times / unit, ratios.clip(0.02), linewidth=0.7, color="black")
    score.axhline(1, color="tab:red", linestyle="--", linewidth=1)
    legend = "red: alarms; orange bars: marked faults" if replay.log.has_marks else "red: alarms"
    score.set_title(f"score, as a multiple of the threshold ({legend})", loc="left", fontsize=10)
    for chart in charts:
        _shade(chart, replay.anomalous, unit, 1.0, color="tab:red", alpha=0.2)
    _shade(score, replay.marked, unit, 0.08, color="tab:orange", zorder=3)
    if replay.has_timestamps:
        score.xaxis.set_major_locator(locator := AutoDateLocator())
        score.xaxis.set_major_formatter(ConciseDateFormatter(locator))
    return figure


def _shade(chart: Any, spans: list[Span], unit: int, height: float, **style: Any) -> None:
    limits = chart.get_ylim()
    bars = [(span.start / unit, (span.end - span.start) / unit) for span in spans]
    chart.broken_barh(bars, (0, height), transform=chart.get_xaxis_transform(), **style)
    chart.set_ylim(limits)
