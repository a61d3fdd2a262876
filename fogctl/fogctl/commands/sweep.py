"""`fogctl sweep`: run a job for every combination of some values, and compare the results."""

from __future__ import annotations

import json
import warnings
from pathlib import Path
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fog_common import config
from fog_common.errors import ConfigError, JobFailed
from fog_common.wire.api.json_form import shown
from fog_learning.job.sections import MAX_NODES
from fogctl.jobfile import AllowOption, SetOption
from fogctl.session import Session
from fogctl.show.output import duration, figure_text, label, listing, size
from fogctl.show.progress import ProgressView
from fogctl.stopping import stoppable

if TYPE_CHECKING:
    from foglearn.sweeps import SweepRun


def sweep(
    session: Session,
    job: Annotated[Path, typer.Argument(metavar="JOB", help="The job file.")],
    grid: Annotated[
        list[str] | None, typer.Option(metavar="KEY=A,B", help="Values to try for a key of the job, such as train.lr=0.01,0.1. Repeatable.")
    ] = None,
    seeds: Annotated[int, typer.Option(min=1, max=1000, metavar="K", help="Run each combination K times, with a rising seed.")] = 1,
    sets: SetOption = None,
    live: Annotated[bool, typer.Option("--live", help="Run the jobs on your fleet. Without it, they are simulated.")] = False,
    parallel: Annotated[int, typer.Option(min=1, max=256, metavar="N", help="Simulate in N processes, or keep N jobs submitted.")] = 1,
    fresh: Annotated[bool, typer.Option("--fresh", help="Repeat the runs that an earlier sweep has finished.")] = False,
    nodes: Annotated[int | None, typer.Option(min=1, max=MAX_NODES, help="Number of simulated nodes with data, as in `fogctl sim`.")] = None,
    topology: Annotated[str, typer.Option(metavar="FILE", help="YAML file that lists the simulated nodes, as in `fogctl sim`.")] = "",
    links: Annotated[str, typer.Option(metavar="NAME|FILE", help="Model of the simulated links, as in `fogctl sim`.")] = "wifi",
    local: Annotated[bool, typer.Option("--local", help="Only train, without simulating links, times and bytes. It is faster.")] = False,
    allow_model: AllowOption = None,
) -> None:
    """Run a job for every combination of some values, and print a table of the results.

    If it is interrupted, the same command continues with the missing runs. It exits with 1 if no run has finished.
    """
    from foglearn import sweeps

    axes = dict(map(_axis, grid or ()))
    if len(axes) < len(grid or ()):
        raise ConfigError("--grid names a key twice; list all its values at once, like train.lr=0.01,0.1")
    if live and (nodes or topology or local or allow_model or links != "wifi"):
        raise ConfigError("--live uses your fleet; leave out --nodes, --topology, --links, --local and --allow-model")
    changes = dict(config.assignment(text, "--set") for text in sets or ())
    with stoppable(), ProgressView() as view, warnings.catch_warnings():
        warnings.showwarning = lambda message, *_, **__: session.out.note(f"warning: {message}")

        def progress(finished: int, total: int) -> None:
            view.show(job.stem, finished / total, f"{finished} of {total} runs")

        if live:
            session.allow_methods()
            points = sweeps.grid_points(job, axes, seeds, changes)
            with session.client() as client:
                runs = sweeps.sweep_on_fleet(client, points, parallel, fresh, progress)
        else:
            runs = sweeps.sweep(
                job,
                axes,
                seeds,
                changes=changes,
                parallel=parallel,
                fresh=fresh,
                nodes=nodes,
                links=links,
                topology=topology,
                local=local,
                allow_models=allow_model or (),
                methods=session.methods(),
                progress=progress,
            )
    if all(run.error for run in runs):
        raise JobFailed(f"no run has finished; the first: {runs[0].error}")
    session.out.result({"runs": [shown(run) for run in runs]}, _lines(runs, seeds))


def _axis(text: str) -> tuple[str, list[Any]]:
    """The values are read as a YAML list, so each may be a list itself: model.hidden=[32],[64,32]."""
    key, _, values = text.partition("=")
    if not (key and values.strip()):
        raise ConfigError(f"--grid: expected KEY=A,B, like train.lr=0.01,0.1, got {text[:100]!r}")
    return config.assignment(f"{key}=[{values}]", "--grid")


def _lines(runs: list[SweepRun], seeds: int) -> list[str]:
    """A row for each combination, with means over its seeds."""
    figures = list({figure.name: figure for run in runs for figure in run.headline}.values())
    rows, scores = [], {}
    for at in range(0, len(runs), seeds):
        finished = [run for run in runs[at : at + seeds] if not run.error]
        row = {key: _text(value) for key, value in runs[at].values.items()} | {"runs": f"{len(finished)} of {seeds}"}
        for figure in figures:
            if values := [run.metrics[figure.name] for run in finished if figure.name in run.metrics]:
                row[label(figure)] = " ± ".join(figure_text(each, figure.unit) for each in [fmean(values), *([stdev(values)] if values[1:] else [])])
                if figure is figures[0] and len(values) == seeds:
                    scores[_named(runs[at])] = fmean(values) * (1 if figure.better == "more" else -1)
        if finished and finished[0].wall_s is not None:
            row |= {"time": duration(fmean(run.wall_s or 0 for run in finished)), "bytes": size(fmean(run.sent_bytes or 0 for run in finished))}
        rows.append(row | ({"first job": runs[at].job} if runs[at].job else {}))
    columns = list(dict.fromkeys(name for row in sorted(rows, key=len, reverse=True) for name in row))
    lines = listing(columns, [[row.get(name, "-") for name in columns] for row in rows])
    if len(scores) > 1:
        lines += [f"best {label(figures[0])}: {max(scores, key=scores.__getitem__)}"]
    if resumed := sum(run.resumed for run in runs):
        lines += [f"{resumed} of {len(runs)} runs are from an earlier sweep; --fresh repeats them"]
    return lines + [f"failed: {_named(run)} seed={run.seed}: {run.error}" for run in runs if run.error]


def _named(run: SweepRun) -> str:
    return " ".join(f"{key}={_text(value)}" for key, value in run.values.items())


def _text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)
