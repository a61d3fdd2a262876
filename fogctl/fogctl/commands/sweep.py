"""`fogctl sweep` is a grid search: it runs a job for every combination of some values, and compares the results.

The runs are simulated, or with --live submitted to the user's real nodes (the fleet).
"""

from __future__ import annotations

import json
import warnings
from pathlib import Path
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any

from fog_common import config
from fog_common.errors import ConfigError, JobFailed
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.text import format_duration
from fog_learning.job.sections import MAX_NODES
from fogctl.jobfile import AllowModelOption, SetOption, parse_overrides
from fogctl.session import Session, argument, option, switch
from fogctl.show.output import format_bytes, format_metric_value, format_table, metric_label
from fogctl.show.progress import ProgressView
from fogctl.stopping import interrupt_on_signals

if TYPE_CHECKING:
    from foglearn.sweeps import SweepRun


def sweep(
    session: Session,
    job: Path = argument("JOB", "The job file."),
    grid: list[str] | None = option(
        None, "Values to try for a key of the job, such as train.lr=0.01,0.1. Repeatable.", "KEY=A,B"
    ),
    seeds: int = option(1, "Run each combination K times, with a rising seed.", "K", min=1, max=1000),
    sets: SetOption = None,
    live: bool = switch("Run the jobs on your fleet. Without it, they are simulated."),
    parallel: int = option(1, "Simulate in N processes, or keep N jobs submitted.", "N", min=1, max=256),
    fresh: bool = switch("Repeat the runs that an earlier sweep has finished."),
    nodes: int | None = option(None, "Number of simulated nodes with data, as in `fogctl sim`.", min=1, max=MAX_NODES),
    topology: str = option("", "YAML file that lists the simulated nodes, as in `fogctl sim`.", "FILE"),
    links: str = option("wifi", "Model of the simulated links, as in `fogctl sim`.", "NAME|FILE"),
    local: bool = switch("Only train, without simulating links, times and bytes. It is faster."),
    allow_model: AllowModelOption = None,
) -> None:
    """Run a job for every combination of some values, and print a table of the results.

    If it is interrupted, the same command continues with the missing runs. It exits with 1 if no run has finished.
    """
    from foglearn import sweeps

    axes = dict(map(_parse_grid_axis, grid or ()))
    if len(axes) < len(grid or ()):
        raise ConfigError("--grid names a key twice; list all its values at once, like train.lr=0.01,0.1")
    if live and (nodes or topology or local or allow_model or links != "wifi"):
        raise ConfigError("--live uses your fleet; leave out --nodes, --topology, --links, --local and --allow-model")
    overrides = dict(parse_overrides(sets))
    with interrupt_on_signals(), ProgressView() as view, warnings.catch_warnings():
        warnings.showwarning = lambda message, *_, **__: session.out.note(f"warning: {message}")

        def on_progress(finished: int, total: int) -> None:
            if not session.out.json:
                view.show(job.stem, finished / total, f"{finished} of {total} runs")

        if live:
            session.allow_plugin_methods()
            planned_runs = sweeps.grid_points(job, axes, seeds, overrides)
            with session.client() as client:
                runs = sweeps.sweep_on_fleet(client, planned_runs, parallel, fresh, on_progress)
        else:
            runs = sweeps.sweep(
                job,
                axes,
                seeds,
                changes=overrides,
                parallel=parallel,
                fresh=fresh,
                nodes=nodes,
                links=links,
                topology=topology,
                local=local,
                allow_models=allow_model or (),
                methods=session.methods(),
                progress=on_progress,
            )
    if all(run.error for run in runs):
        raise JobFailed(f"no run has finished; the first: {runs[0].error}")
    session.out.result({"runs": [reply_to_json(run) for run in runs]}, _results_table(runs, seeds))


def _parse_grid_axis(text: str) -> tuple[str, list[Any]]:
    """Parse one --grid option. The values are read as a YAML list, so each may be a list: model.hidden=[32],[64,32]."""
    key, _, values = text.partition("=")
    if not (key and values.strip()):
        raise ConfigError(f"--grid: expected KEY=A,B, like train.lr=0.01,0.1, got {text[:100]!r}")
    return config.parse_assignment(f"{key}=[{values}]", "--grid")


def _results_table(runs: list[SweepRun], seeds: int) -> list[str]:
    """Return a table with one row for each combination of values, averaged over its seeds.

    The runs of one combination are consecutive in `runs`. A run's `headline` lists its primary metrics, and the first
    of these decides which combination is named as the best.
    """
    metrics = list({metric.name: metric for run in runs for metric in run.headline}.values())
    rows = []
    scores = {}  # by combination; higher is better
    for start in range(0, len(runs), seeds):
        first_run = runs[start]
        finished = [run for run in runs[start : start + seeds] if not run.error]
        row = {key: _format_value(value) for key, value in first_run.values.items()}
        row["runs"] = f"{len(finished)} of {seeds}"
        for metric in metrics:
            values = [run.metrics[metric.name] for run in finished if metric.name in run.metrics]
            if not values:
                continue
            mean = fmean(values)
            cell = format_metric_value(mean, metric.unit)
            if len(values) > 1:
                cell += f" ± {format_metric_value(stdev(values), metric.unit)}"
            row[metric_label(metric)] = cell
            if metric is metrics[0] and len(values) == seeds:
                scores[_combination_text(first_run)] = mean if metric.better == "more" else -mean
        if finished and finished[0].wall_s is not None:
            row |= {
                "time": format_duration(fmean(run.wall_s or 0 for run in finished)),
                "bytes": format_bytes(fmean(run.sent_bytes or 0 for run in finished)),
            }
        if first_run.job:
            row["first job"] = first_run.job
        rows.append(row)
    # The fullest row decides the order of the columns.
    columns = list(dict.fromkeys(name for row in sorted(rows, key=len, reverse=True) for name in row))
    lines = format_table(columns, [[row.get(name, "-") for name in columns] for row in rows])
    if len(scores) > 1:
        lines += [f"best {metric_label(metrics[0])}: {max(scores, key=scores.__getitem__)}"]
    if resumed := sum(run.resumed for run in runs):
        lines += [f"{resumed} of {len(runs)} runs are from an earlier sweep; --fresh repeats them"]
    return lines + [f"failed: {_combination_text(run)} seed={run.seed}: {run.error}" for run in runs if run.error]


def _combination_text(run: SweepRun) -> str:
    return " ".join(f"{key}={_format_value(value)}" for key, value in run.values.items())


def _format_value(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)
