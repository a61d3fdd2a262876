"""`fogctl paper`: run experiments in the simulator that put the papers' figures beside ours (fog_lab.papers)."""

from __future__ import annotations

import math
import tempfile
import time
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.json_form import shown
from fog_common.wire.api.requests import SubmitJob
from fogctl.session import Session, command
from fogctl.show.output import whole_table
from fogctl.show.progress import ProgressView
from fogctl.stopping import stoppable
from foglearn.job_polling import checked_end

if TYPE_CHECKING:
    from fog_lab.papers import Experiment, ExperimentSettings, Outcome
    from fog_sim.runs.progress import RunsProgress

app = typer.Typer(no_args_is_help=True, help="Reproduce the experiments of the papers, and compare the results with theirs.")


@command(app, "list", connects=False)
def list_(session: Session) -> None:
    """List the experiments and the data sets that they need."""
    from fog_lab.papers import EXPERIMENTS

    every = list(EXPERIMENTS.values())
    data = [{"name": one.name, "title": one.title, "source": one.source, "data": [list(group) for group in one.data]} for one in every]
    rows = [(one.name, one.title, one.source, ", ".join(group[0] for group in one.data) or "none") for one in every]
    session.out.table({"experiments": data}, ("name", "what", "source", "data"), rows, "no experiments", ("source",))


@command(app, "run", connects=False)
def run(
    session: Session,
    names: Annotated[
        list[str], typer.Argument(metavar="NAME...", help="Experiments that `fogctl paper list` shows. Runs that several of them need are made once.")
    ],
    quick: Annotated[bool, typer.Option("--quick", help="Use fewer steps, seeds and points, so that a run takes minutes on two cores.")] = False,
    seeds: Annotated[
        int | None, typer.Option("--seeds", min=1, max=100, metavar="K", help="Number of repetitions (default: set by the experiment).")
    ] = None,
    live: Annotated[bool, typer.Option("--live", help="Also make a small run with real processes and brokers on this machine.")] = False,
    out: Annotated[Path | None, typer.Option("--out", metavar="DIR", help="Write Markdown, JSON and plots to this folder.")] = None,
    parallel: Annotated[
        int,
        typer.Option(
            "--parallel",
            min=1,
            max=256,
            metavar="N",
            help="Run seeds and settings in N processes, each of which loads torch and the data set. Only timings of this machine change.",
        ),
    ] = 1,
    fresh: Annotated[bool, typer.Option("--fresh", help="Start afresh, and ignore the runs of an interrupted command.")] = False,
    gif: Annotated[bool, typer.Option("--gif", help="Write animations as GIF as well as SVG. Without --out, they go to the folder NAME.")] = False,
) -> None:
    """Run experiments, and report their results next to those of the papers.

    A report includes standard deviations, bytes as measured and by formula, and all assumptions.

    If the command is interrupted, it keeps its finished runs, and the same command resumes from them.
    """
    from fog_lab.papers import ExperimentSettings, data_places, experiment
    from fog_sim.runs.pool import RunPool
    from fog_sim.runs.runner import Runner
    from fog_sim.runs.store import PACKAGES, RunStore, cache_folder, package_folders

    chosen = [experiment(name) for name in names]
    settings = ExperimentSettings(quick=quick, seeds=seeds, say=session.out.note, live=partial(_on_a_fleet, session) if live else None)
    for one in chosen:
        one.check(settings)
    if gif:
        _check_gif(chosen)
    flags = {"--quick": quick, "--gif": gif, f"--seeds {seeds}": seeds, "--live": live, f"--parallel {parallel}": parallel > 1}
    typed = " ".join(["fogctl paper run", *names, *(flag for flag, given in flags.items() if given)])
    folder = out or cache_folder("paper")
    try:
        store = RunStore(folder / ".runs", data_places(settings.env), package_folders((*PACKAGES, "fog_lab")))
    except OSError as error:
        raise ConfigError(f"results cannot be kept in {folder}: {error.strerror}; name another folder with --out") from None
    reports: list[dict[str, Any]] = []
    with stoppable(), closing(RunPool(parallel)) if parallel > 1 else nullcontext() as pool:
        settings = replace(settings, runner=Runner(store, pool, fresh))
        for one in chosen:
            outcome, data = _perform(session, one, settings, typed, folder)
            lines = _report(session, one, outcome, data, out or (Path(one.name) if one.pictures or (gif and one.animated) else None), gif)
            if not session.out.json:
                session.out.result(data, ["", *lines] if reports else lines)
            reports.append(data)
    session.out.result(reports[0] if len(reports) == 1 else {"reports": reports})
    store.discard(settings.runner.finished)


def _check_gif(chosen: list[Experiment]) -> None:
    """ConfigError before anything runs."""
    from fog_lab.papers import EXPERIMENTS
    from fog_learning.research.environments.animation.files import check_format

    if not any(one.animated for one in chosen):
        animated = ", ".join(name for name, one in EXPERIMENTS.items() if one.animated)
        raise ConfigError(f"--gif: {chosen[0].name} has no animation; experiments with one: {animated}")
    check_format(".gif")


def _perform(session: Session, one: Experiment, settings: ExperimentSettings, typed: str, folder: Path) -> tuple[Outcome, dict[str, Any]]:
    """Run one experiment; (its outcome, its report as JSON). If it is stopped or fails, its finished runs are written to `folder`."""
    from fog_lab.papers import report

    runner = settings.runner
    began, earlier = time.monotonic(), len(runner.finished)
    try:
        with ProgressView() as view:
            runner.on_progress = partial(_show, view, one.name)
            outcome = one.run(settings)
    except BaseException as error:
        if runs := list(runner.finished.values())[earlier:]:
            file = report.write_partial(folder, one, typed, runs)
            kept = f"the finished runs ({len(runs)}) are in {file}; the same command resumes from them, unless it has --fresh"
            if isinstance(error, KeyboardInterrupt):
                raise KeyboardInterrupt(kept) from None
            session.out.note(kept)
        raise
    report.partial_file(folder, one).unlink(missing_ok=True)
    date, runs = time.strftime("%Y-%m-%d", time.gmtime()), list(runner.finished.values())[earlier:]
    return outcome, report.as_json(one, outcome, quick=settings.quick, took_s=time.monotonic() - began, command=typed, date=date, runs=runs)


def _show(view: ProgressView, name: str, runs: RunsProgress) -> None:
    count = f"{runs.finished} of {runs.total} runs" + (f", {runs.reused} from before" if runs.reused else "")
    running = "".join(label for label, _ in runs.running[:1]) + (f" and {len(runs.running) - 1} more" if len(runs.running) > 1 else "")
    view.show(f"{name}, {runs.title}" if runs.title else name, runs.fraction, count, running)


def _report(session: Session, one: Experiment, outcome: Outcome, data: dict[str, Any], out: Path | None, gif: bool) -> list[str]:
    """The report as lines for a person. With `out` its files are written there, and added to `data`."""
    from fog_lab.papers import report

    lines = [
        f"{one.name}: {data['title']} ({data['source']})",
        "",
        *whole_table(("row", "column", "paper", "ours", "unit", "note"), report.row_cells(outcome.rows)),
    ]
    for table in outcome.tables:
        lines += ["", table.title, *whole_table(table.columns, table.rows)]
    lines += ["", "setting: " + ", ".join(f"{key} {value}" for key, value in outcome.setting.items())]
    for title, sentences in (("findings", outcome.findings), ("simulated", outcome.simulated), ("assumptions", outcome.assumptions)):
        lines += ["", title, *(f"- {sentence}" for sentence in sentences)] if sentences else []
    if out is not None:
        files, why = report.write(out, one, outcome, data, gif)
        data["files"] = [str(file) for file in files]
        lines += ["", *(f"wrote {file}" for file in files)]
        if why:
            data["no_plots"] = why
            session.out.note(why)
    return lines


def _on_a_fleet(session: Session, spec: dict[str, Any], agents: int, sites: int) -> dict[str, Any]:
    """Run a job on a local fleet; returns its STATUS at the end, with `broker_bytes` and `stray_bytes` as in `fogctl demo --json`. JobFailed with
    the job's reason."""
    from fogctl.watching import follow
    from foglearn.fleet.local_fleet import LocalFleet

    with (
        tempfile.TemporaryDirectory(prefix="foglearn-live-") as folder,
        LocalFleet(Path(folder), agents, sites=sites) as fleet,
        fleet.patient_client(session.out.note) as client,
    ):
        fleet.wait_for_nodes(client, agents + 1, math.inf, session.out.note)
        status = follow(client, client.ask(SubmitJob(spec)).job, session.out)
        checked_end(status)
        passed = {name: dict(tap.bytes) for name, tap in fleet.taps.items()}
        return {**shown(status), "broker_bytes": passed, "stray_bytes": sum(tap.strays for tap in fleet.taps.values())}
