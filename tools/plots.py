"""Draws the plots of the documentation: docs/results/plots/NAME.svg from the data in NAME.yaml.

The structs below are the schema of those YAML files. Run it as `python -m tools.plots [NAME ...]`.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import cycle
from math import ceil
from pathlib import Path
from typing import Any, Final, Literal

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter
from msgspec import Struct

from fog_common import config
from tools import DOCS

PLOTS_FOLDER: Final = DOCS / "results" / "plots"
COLOURS: Final = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000", "#999999")
"""The palette of Okabe and Ito, which colour-blind readers can tell apart."""
STYLE: Final = {
    "svg.fonttype": "none",
    "svg.hashsalt": "foglearn",
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
}


class Axis(Struct, frozen=True, forbid_unknown_fields=True):
    label: str = ""
    log: bool = False


class Series(Struct, frozen=True, forbid_unknown_fields=True):
    x: list[float | str]
    """For bars, the names of the categories."""
    y: list[float]
    labels: list[str] = []
    """Texts beside the points."""


class Panel(Struct, frozen=True, forbid_unknown_fields=True):
    kind: Literal["line", "bar", "scatter"]
    series: dict[str, Series]
    title: str = ""
    x: Axis = Axis()
    y: Axis = Axis()


class Plot(Struct, frozen=True, forbid_unknown_fields=True):
    panels: list[Panel]


def draw_plot(source: Path) -> None:
    panels = config.load(source, Plot).panels
    columns = min(len(panels), 2)
    rows = ceil(len(panels) / columns)
    max_bar_count = max(
        sum(len(series.x) for series in panel.series.values()) if panel.kind == "bar" else 0 for panel in panels
    )
    with matplotlib.rc_context(STYLE):
        figure = Figure(
            figsize=(7 if columns == 1 else 9, rows * max(3.2, 1.2 + 0.2 * max_bar_count)), layout="constrained"
        )
        legend: dict[str, Any] = {}
        series_names = dict.fromkeys(name for panel in panels for name in panel.series)
        colours = dict(zip(series_names, cycle(COLOURS)))
        for index, panel in enumerate(panels, 1):
            axes = figure.add_subplot(rows, columns, index, title=panel.title)
            draw_panel = _draw_bars if panel.kind == "bar" else _draw_points
            draw_panel(axes, panel, colours)
            handles, names = axes.get_legend_handles_labels()
            if len(names) > 1:
                legend.update(zip(names, handles, strict=True))
        if legend:
            figure.legend(legend.values(), legend, loc="outside lower center", ncols=min(len(legend), 3), frameon=False)
        figure.savefig(source.with_suffix(".svg"), metadata={"Date": None, "Creator": None})


def _draw_bars(axes: Any, panel: Panel, colours: dict[str, str]) -> None:
    """Draw horizontal bars, so that the panel's x (the categories) runs along the vertical axis."""
    categories = list(dict.fromkeys(x for series in panel.series.values() for x in series.x))
    height = 0.8 / len(panel.series)
    for index, (name, series) in enumerate(panel.series.items()):
        positions = [categories.index(x) - 0.4 + height * (index + 0.5) for x in series.x]
        axes.bar_label(
            axes.barh(positions, series.y, height, label=name, color=colours[name]), fmt="%g", padding=2, fontsize=8
        )
    axes.set_yticks(range(len(categories)), [x if isinstance(x, str) else f"{x:g}" for x in categories])
    axes.set(xlabel=panel.y.label, ylabel=panel.x.label, xscale="log" if panel.y.log else "linear")
    axes.invert_yaxis()
    axes.margins(x=0.12)
    _use_decimal_ticks(axes.xaxis)


def _draw_points(axes: Any, panel: Panel, colours: dict[str, str]) -> None:
    for (name, series), marker in zip(panel.series.items(), cycle("os^Dv")):
        axes.plot(
            series.x,
            series.y,
            marker=marker,
            markersize=4,
            linestyle="-" if panel.kind == "line" else "",
            label=name,
            color=colours[name],
        )
        for text, x, y in zip(series.labels, series.x, series.y, strict=False):
            axes.annotate(text, (x, y), xytext=(4, 3), textcoords="offset points", fontsize=8)
    axes.set(xlabel=panel.x.label, ylabel=panel.y.label)
    if panel.x.log:
        axes.set(xscale="log")
    if panel.y.log:
        axes.set(yscale="log")
    axes.margins(0.1 if panel.kind == "scatter" else 0.05)
    axes.grid(alpha=0.25)
    _use_decimal_ticks(axes.xaxis)
    _use_decimal_ticks(axes.yaxis)


def _use_decimal_ticks(axis: Any) -> None:
    """Label a logarithmic axis with 0.1 and 100 in place of powers."""
    if axis.get_scale() == "log":
        low, high = sorted(axis.get_view_interval())
        axis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 100 * low else (1,)))
        axis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
        axis.set_minor_formatter(NullFormatter())


def main(names: Sequence[str]) -> None:
    for source in [PLOTS_FOLDER / f"{name}.yaml" for name in names] or sorted(PLOTS_FOLDER.glob("*.yaml")):
        draw_plot(source)


if __name__ == "__main__":
    main(sys.argv[1:])
