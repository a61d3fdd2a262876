"""Draws the signals of a replayed log above its score, with the alarms shaded."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.text import printable
from fog_learning.core.arrays import Array
from foglearn.log_replay.alarms import Replay, runs_of

MAX_SIGNALS: Final = 8
MAX_POINTS: Final = 4000


def draw_replays(replays: Sequence[Replay], features: Sequence[str], folder: Path, stem: str) -> list[Path]:
    """Write a PNG file for each series that has answers."""
    files: list[Path] = []
    for replay in (each for each in replays if each.answers):
        name = re.sub(r"[^\w-]+", "_", "-".join(filter(None, (stem[:40], replay.rows.group[:40]))))
        file = folder.expanduser() / f"{name}.png"
        files.append(file.with_name(f"{name}.{len(files)}.png") if file in files else file)
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            _figure(replay, features).savefig(files[-1], dpi=110)
        except OSError as error:
            raise ConfigError(f"--draw: {files[-1]} cannot be written: {error.strerror}") from None
    return files


def _figure(replay: Replay, features: Sequence[str]) -> Any:
    from matplotlib.dates import AutoDateLocator, ConciseDateFormatter
    from matplotlib.figure import Figure

    blame = Counter(cause["quantity"] for answer in replay.answers if answer["anomaly"] for cause in answer["causes"])
    present = np.flatnonzero(~np.isnan(replay.rows.values).all(0)).tolist()
    columns = sorted(sorted(present, key=lambda column: -blame[features[column]])[:MAX_SIGNALS])
    times = replay.rows.times / (86_400 if replay.has_timestamps else 1)  # matplotlib counts days since 1970
    figure = Figure(figsize=(12, 2.2 + 1.3 * len(columns)), layout="constrained")
    *signals, score = charts = figure.subplots(len(columns) + 1, sharex=True)
    for chart, column in zip(signals, columns, strict=True):
        chart.plot(*_thinned(times, replay.rows.values[:, column]), linewidth=0.7)
        chart.set_title(printable(features[column], 80), loc="left", fontsize=10, parse_math=False)
    ratios = np.array([answer["ratio"] for answer in replay.answers], float)
    score.semilogy(*_thinned(times[replay.ends], ratios.clip(0.02)), linewidth=0.7, color="black")
    score.axhline(1, color="tab:red", linestyle="--", linewidth=1)
    legend = "red: alarms" if replay.is_fault is None else "red: alarms; orange bars: marked faults"
    score.set_title(f"score, as a multiple of the threshold ({legend})", loc="left", fontsize=10)
    for chart in charts:
        _shade(chart, times[replay.ends], replay.anomalous_runs(), 1.0, color="tab:red", alpha=0.2)
    if replay.is_fault is not None:
        _shade(score, times, runs_of(replay.is_fault), 0.08, color="tab:orange", zorder=3)
    if replay.has_timestamps:
        score.xaxis.set_major_locator(locator := AutoDateLocator())
        score.xaxis.set_major_formatter(ConciseDateFormatter(locator))
    return figure


def _shade(chart: Any, times: Array, runs: list[tuple[int, int]], height: float, **style: Any) -> None:
    limits = chart.get_ylim()
    spans = [(times[first], times[last] - times[first]) for first, last in runs]
    chart.broken_barh(spans, (0, height), transform=chart.get_xaxis_transform(), **style)
    chart.set_ylim(limits)


def _thinned(times: Array, values: Array) -> tuple[Array, Array]:
    """Keep the lowest and the highest value of each stretch, so that no spike is lost."""
    starts = np.arange(0, len(times), 1 + len(times) // MAX_POINTS)
    return times[starts].repeat(2), np.stack(
        [np.fmin.reduceat(values, starts), np.fmax.reduceat(values, starts)], 1
    ).ravel()
