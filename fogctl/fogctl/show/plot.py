"""Draws the chart of `fogctl job plot`, with the primary metrics, bytes and energy of each round of a training job.

In the job's status, `headline` lists the primary metrics, and `pairs` is an optional matrix with a value for each pair
of nodes, which is drawn as a heat map. This needs matplotlib, which comes with the pip extra foglearn[plot].
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from fog_common.cli.heat_map import draw_pairs
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import JobStatus

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure as Picture

MAX_METRICS_PER_CHART: Final = 4
"""The most metrics in one chart. If there are more, they are drawn in pairs, one chart below the other."""
IMAGE_SUFFIXES: Final = (".png", ".svg", ".pdf")


def validate_plot_path(out: Path) -> Path:
    """Return the path, or raise ConfigError if its suffix or folder is wrong or matplotlib is missing."""
    if out.suffix.lower() not in IMAGE_SUFFIXES:
        raise ConfigError(f"--out {out}: the file name must end in {', '.join(IMAGE_SUFFIXES)}")
    if not out.parent.is_dir():
        raise ConfigError(f"--out {out}: the folder {out.parent} does not exist")
    if find_spec("matplotlib") is None:
        raise ConfigError('plots need matplotlib: pip install "foglearn[plot]"')
    return out


def series_by_name(status: JobStatus) -> dict[str, list[float | None]]:
    """Return the values of each plotted series by round, with None where a value is unknown.

    Bytes and joules are those of the single round, not running totals.
    """
    history = status.history
    return {
        **{metric.name: [entry.numbers.get(metric.name) for entry in history] for metric in status.headline},
        "round": [float(entry.round) for entry in history],
        "bytes": [None if entry.counted == "pending" else float(entry.round_bytes) for entry in history],
        "joules": [None if entry.counted == "pending" else entry.round_joules for entry in history],
    }


def axis_lower_limit(values: list[float | None]) -> float:
    """Return the lower limit of an axis whose upper limit is fixed: 0, or the smallest value if that is negative."""
    return min([0.0, *(value for value in values if value is not None)])


def save_plot(status: JobStatus, out: Path) -> None:
    """Write the plot to a file. Raises Refused if the job has not completed a round."""
    build_figure(status).savefig(out)


def build_figure(status: JobStatus) -> Picture:
    """Build the plot, whose first axes show the first primary metric. Raises Refused if no round is complete."""
    if not status.history:
        raise Refused(f"{status.job} has completed no round yet: {status.line}")
    from matplotlib.figure import Figure  # pyplot would need a display and global state

    series = series_by_name(status)
    shown_metrics = [
        metric
        for index, metric in enumerate(status.headline)
        if index == 0 or any(value is not None for value in series[metric.name])
    ]
    if len(shown_metrics) <= MAX_METRICS_PER_CHART:
        groups = [shown_metrics]
    else:
        groups = [shown_metrics[first : first + 2] for first in range(0, len(shown_metrics), 2)]
    chart_count = len(groups) + 2  # the last two are for bytes and energy
    figure = Figure(figsize=(16 if status.pairs else 8, 8 / 3 * chart_count), layout="constrained")
    # `status.line` is a sentence about the job's progress.
    figure.suptitle(f"{status.job}: {status.method}, {status.line}")
    grid = figure.add_gridspec(1, 2 if status.pairs else 1)
    *metric_charts, traffic_axes, energy_axes = cast(
        "Sequence[Axes]", grid[0].subgridspec(chart_count, 1).subplots(sharex=True)
    )

    def plot_series(axes: Axes, name: str, style: str, label: str, scale: float = 1.0) -> bool:
        """Plot the known values of a series, and return whether it has any."""
        points = [
            (x, y * scale)
            for x, y in zip(series["round"], series[name], strict=True)
            if x is not None and y is not None
        ]
        if points:
            axes.plot(*zip(*points, strict=True), style, label=label)
        return bool(points)

    for chart, group in zip(metric_charts, groups, strict=True):
        handles = []
        for axes, (index, metric) in zip(_twin_axes(chart, len(group)), enumerate(group), strict=True):
            text = f"{metric.title} ({metric.unit})" if metric.unit else metric.title
            line_style = "o-" if index == 0 else ".--"
            if plot_series(axes, metric.name, f"C{index}{line_style}", text):
                handles += axes.get_legend_handles_labels()[0]
            axes.set_ylabel(text)
            max_possible_value = metric.most
            if max_possible_value is not None:
                axes.set_ylim(axis_lower_limit(series[metric.name]), max_possible_value)
        if handles:
            chart.legend(handles=handles)
    reports_were_lost = any(entry.counted == "spread" for entry in status.history)
    lost_reports_remark = ",\nspread where reports were lost" if reports_were_lost else ""
    plot_series(traffic_axes, "bytes", ".-", "bytes", scale=1e-6)
    # The planes are the routes of the messages: up, down, device to device and broadcast.
    traffic_axes.set_ylabel(f"MB per round, all planes{lost_reports_remark}")
    has_energy = plot_series(energy_axes, "joules", "C2.-", "joules")
    # The source says whether the energy was measured or modelled.
    energy_axes.set_ylabel(
        f"J of training per round\n({status.energy_j.source}){lost_reports_remark}" if has_energy else "energy unknown"
    )
    energy_axes.set_xlabel("round")
    for axes in (*metric_charts, traffic_axes, energy_axes):
        axes.grid(alpha=0.3)
    if status.pairs:
        draw_pairs(figure.add_subplot(grid[1]), status.pairs)
    return figure


def _twin_axes(first: Axes, count: int) -> list[Axes]:
    """Return `count` y axes that share one x axis. Those after the second are moved further to the right."""
    all_axes = [first, *(first.twinx() for _ in range(count - 1))][:count]  # the slice is for a count of 0
    for index, axes in enumerate(all_axes[2:], start=1):
        axes.spines["right"].set_position(("axes", 1.0 + 0.15 * index))
    return all_axes
