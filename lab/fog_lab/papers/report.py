"""Writes the report of an experiment that reproduces a paper, as JSON, Markdown and plots, for `fogctl paper run`.

The report sets our results beside the paper's. An experiment consists of many independent runs, some of which may be
reused from an interrupted command. matplotlib (the extra `plot`) is imported only for drawing. If it is missing, the
report is written without plots.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from importlib.util import find_spec
from math import isfinite, isqrt
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from fog_common.cli.heat_map import draw_pairs
from fog_common.cli.json_envelope import json_value
from fog_lab.papers.base import Experiment, ExperimentOutcome, HeatMap, ImageGallery, Plot, TableRow
from fog_sim.runs.runner import FinishedRun

if TYPE_CHECKING:
    from matplotlib.axes import Axes


def as_json(
    experiment: Experiment,
    outcome: ExperimentOutcome,
    *,
    quick: bool,
    took_s: float,
    command: str,
    date: str,
    runs: Sequence[FinishedRun] = (),
) -> dict[str, Any]:
    """Return the content of the JSON report, which `fogctl paper run --json` prints as `data`.

    `took_s` is the duration of this command, and excludes the runs that it reused from an earlier one.
    """
    resumed_seconds = [run.result.duration_s for run in runs if run.resumed]
    return {
        "experiment": experiment.name,
        "title": experiment.title,
        "source": experiment.source,
        "quick": quick,
        "command": command,
        "date": date,
        "took_s": round(took_s, 1),
        "resumed_runs": len(resumed_seconds),
        "resumed_s": round(sum(resumed_seconds), 1),
        "setting": outcome.setting,
        "rows": [row.as_json() for row in outcome.rows],
        "tables": [
            {"title": table.title, "columns": list(table.columns), "rows": [list(row) for row in table.rows]}
            for table in outcome.tables
        ],
        "assumptions": outcome.assumptions,
        "simulated": outcome.simulated,
        "findings": outcome.findings,
    }


def as_markdown(experiment: Experiment, outcome: ExperimentOutcome, data: dict[str, Any]) -> str:
    """Return the Markdown report. `data` is the result of `as_json`."""
    paragraphs = [
        f"# {experiment.name}: {experiment.title}",
        f"{experiment.source}. `{data['command']}`, {data['date']}, {data['took_s']} s.",
    ]
    if data.get("resumed_runs"):
        paragraphs.append(
            f"Resumed: an earlier command made {data['resumed_runs']} of the runs, "
            f"which took another {data['resumed_s']} s."
        )
    if data["quick"]:
        paragraphs.append("Quick run: fewer steps, seeds and points; the checks are meant for the full run.")
    if outcome.setting:
        setting = ", ".join(f"{key}: {_format_setting(value)}" for key, value in outcome.setting.items())
        paragraphs += ["## Setting", setting + "."]
    paragraphs += [
        "## Ours beside the paper's",
        _markdown_table(("row", "column", "paper", "ours", "unit", "note"), row_cells(outcome.rows)),
    ]
    for table in outcome.tables:
        paragraphs += [f"## {table.title}", _markdown_table(table.columns, table.rows)]
    for title, lines in (
        ("What holds", outcome.findings),
        ("What is simulated", outcome.simulated),
        ("Assumptions", outcome.assumptions),
    ):
        if lines:
            paragraphs += [f"## {title}", "\n".join(f"- {line}" for line in lines)]
    paragraphs += [f"![{plot.title}]({experiment.name}-{plot.name}.png)" for plot in outcome.plots]
    paragraphs += [f"![{animation.title}]({experiment.name}-{animation.name}.svg)" for animation in outcome.animations]
    return "\n\n".join(paragraphs) + "\n"


def row_cells(rows: Sequence[TableRow]) -> list[list[str]]:
    """Return six cells for each result: its row and column labels, the paper's value, ours ± std, unit and note."""
    return [[row.row, row.column, format_number(row.paper), format_our_value(row), row.unit, row.note] for row in rows]


def format_our_value(row: TableRow) -> str:
    if row.ours is None:
        return "-"
    return format_number(row.ours) + (f" ± {format_number(row.std)}" if row.std is not None else "")


def format_number(value: float | None) -> str:
    """Format a number with four significant digits, or in full from 10 000 up. None, NaN and infinity become '-'."""
    if value is None or not isfinite(value):
        return "-"
    return f"{value:,.0f}" if abs(value) >= 10_000 else f"{value:.4g}"


def _format_setting(value: Any) -> str:
    return ", ".join(map(str, value)) if isinstance(value, list | tuple) else str(value)


def _markdown_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    def format_row(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"

    return "\n".join([format_row(columns), "|" + " --- |" * len(columns), *(format_row(row) for row in rows)])


def write_report(
    folder: Path, experiment: Experiment, outcome: ExperimentOutcome, data: dict[str, Any], gif: bool = False
) -> tuple[list[Path], str | None]:
    """Write NAME.md, NAME.json, NAME-PLOT.png and NAME-ANIMATION.svg to `folder`, creating it if necessary.

    `data` is the result of `as_json`. An animation shows a recorded flight of simulated drones. With `gif`, each is
    also written as a GIF.

    Returns:
        The written files, and the reason why the plots were left out (None if they were not).
    """
    folder.mkdir(parents=True, exist_ok=True)
    markdown_file = folder / f"{experiment.name}.md"
    json_file = folder / f"{experiment.name}.json"
    json_file.write_text(json.dumps(json_value(data), indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    written = [markdown_file, json_file]
    reason = None
    if outcome.plots and find_spec("matplotlib") is None:
        reason = "no plots: matplotlib is not installed; pip install 'foglearn[plot]'"
    else:
        for plot in outcome.plots:
            written.append(draw_plot(plot, folder / f"{experiment.name}-{plot.name}.png"))
    extensions = ("svg", "gif") if gif else ("svg",)
    for animation in outcome.animations:
        from fog_learning.environments.animation.files import write_flight

        written += [
            write_flight(animation.flight, animation.title, folder / f"{experiment.name}-{animation.name}.{extension}")
            for extension in extensions
        ]
    reported_outcome = outcome if not reason else msgspec.structs.replace(outcome, plots=[])
    markdown_file.write_text(as_markdown(experiment, reported_outcome, data), encoding="utf-8")
    return written, reason


def partial_file(folder: Path, experiment: Experiment) -> Path:
    return folder / f"{experiment.name}.partial.json"


def write_partial(folder: Path, experiment: Experiment, command: str, runs: Sequence[FinishedRun]) -> Path:
    """Write the finished runs of an incomplete experiment, and return the file.

    The file has no means or verdicts, because those need all runs.
    """
    results = [
        {
            "part": run.title,
            "run": run.label,
            "took_s": round(run.result.duration_s, 3),
            "result": msgspec.msgpack.decode(run.result.value),
        }
        for run in runs
    ]
    data = {"experiment": experiment.name, "command": command, "partial": True, "runs": results}
    folder.mkdir(parents=True, exist_ok=True)
    file = partial_file(folder, experiment)
    file.write_bytes(msgspec.json.format(msgspec.json.encode(data), indent=1) + b"\n")
    return file


def draw_plot(plot: Plot | HeatMap | ImageGallery, file: Path) -> Path:
    """Draw a plot as a PNG file, without needing a display, and return the file."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 6 if isinstance(plot, HeatMap) else 4.5), layout="constrained")
    if isinstance(plot, HeatMap):
        draw_pairs(figure.add_subplot(), plot.pairs)
    elif isinstance(plot, ImageGallery):
        figure.set_size_inches(9, 0.6 + 0.5 * len(plot.rows))
        _draw_gallery(figure.add_subplot(), plot)
    else:
        _draw_lines(figure.add_subplot(), plot)
    FigureCanvasAgg(figure).print_png(str(file))
    return file


def _draw_gallery(axes: Axes, gallery: ImageGallery) -> None:
    import numpy as np

    def as_square(image: bytes) -> Any:
        return np.frombuffer(image, np.uint8).reshape(isqrt(len(image)), -1)

    grid = np.block([[as_square(image) for image in row] for row in gallery.rows.values()])
    side = len(grid) // len(gallery.rows)
    axes.imshow(grid, cmap="gray", vmin=0, vmax=255, interpolation="nearest")
    axes.set(title=gallery.title, xticks=[], yticks=range(side // 2, len(grid), side), yticklabels=list(gallery.rows))


def _draw_lines(axes: Axes, plot: Plot) -> None:
    for line in plot.lines:
        xs, ys = [x for x, _ in line.points], [y for _, y in line.points]
        axes.plot(xs, ys, marker="." if line.dashed else "o", linestyle="--" if line.dashed else "-", label=line.label)
    axes.set(title=plot.title, xlabel=plot.x, ylabel=plot.y)
    if plot.log_x:
        axes.set_xscale("log")
    axes.grid(alpha=0.3)
    axes.legend(fontsize="small")
