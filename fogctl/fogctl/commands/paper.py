"""`fogctl paper` reproduces published experiments in the simulator, and compares our results with theirs.

The experiments themselves are in `fog_lab.papers`, and each cites its paper in `source`. An experiment consists of many
runs, one for each setting and seed. Finished runs are stored, so that an interrupted command can resume. A "live" run
uses a fleet of real processes on this machine.
"""

from __future__ import annotations

import math
import tempfile
import time
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer
from msgspec.structs import replace

from fog_common.errors import ConfigError, explain_os_error
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import SubmitJob
from fogctl.session import Session, argument, command, option, switch
from fogctl.show.output import format_full_table
from fogctl.show.progress import ProgressView
from fogctl.stopping import interrupt_on_signals
from foglearn.job_polling import require_finished

if TYPE_CHECKING:
    from fog_lab.papers import Experiment, ExperimentOutcome, ExperimentSettings
    from fog_sim.runs.progress import RunsProgress

app = typer.Typer(
    no_args_is_help=True, help="Reproduce the experiments of the papers, and compare the results with theirs."
)


@command(app, "list", connects=False)
def list_(session: Session) -> None:
    """List the experiments and the data sets that they need."""
    from fog_lab.papers import EXPERIMENTS

    experiments = EXPERIMENTS.values()
    data = [
        {
            "name": experiment.name,
            "title": experiment.title,
            "source": experiment.source,
            "data": [list(group) for group in experiment.data],
        }
        for experiment in experiments
    ]
    # An experiment needs one data set of each group. The table names the first.
    rows = [
        (
            experiment.name,
            experiment.title,
            experiment.source,
            ", ".join(group[0] for group in experiment.data) or "none",
        )
        for experiment in experiments
    ]
    session.out.table({"experiments": data}, ("name", "what", "source", "data"), rows, "no experiments", ("source",))


@command(app, "run", connects=False)
def run(
    session: Session,
    names: list[str] = argument(
        "NAME...", "Experiments that `fogctl paper list` shows. Runs that several of them need are made once."
    ),
    quick: bool = switch("Use fewer steps, seeds and points, so that a run takes minutes on two cores."),
    seeds: int | None = option(None, "Number of repetitions (default: set by the experiment).", "K", min=1, max=100),
    live: bool = switch("Also make a small run with real processes and brokers on this machine."),
    out: Path | None = option(None, "Write Markdown, JSON and plots to this folder.", "DIR"),
    parallel: int = option(
        1,
        "Run seeds and settings in N processes, each of which loads torch and the data set. "
        "Only timings of this machine change.",
        "N",
        min=1,
        max=256,
    ),
    fresh: bool = switch("Start afresh, and ignore the runs of an interrupted command."),
    gif: bool = switch("Write animations as GIF as well as SVG. Without --out, they go to the folder NAME."),
) -> None:
    """Run experiments, and report their results next to those of the papers.

    A report includes standard deviations, bytes as measured and by formula, and all assumptions.

    If the command is interrupted, it keeps its finished runs, and the same command resumes from them.
    """
    from fog_lab.papers import ExperimentSettings, data_paths, find_experiment
    from fog_sim.runs.pool import RunPool
    from fog_sim.runs.runner import Runner
    from fog_sim.runs.store import PACKAGES, RunStore, cache_folder, package_folders

    experiments = [find_experiment(name) for name in names]
    settings = ExperimentSettings(
        quick=quick, seeds=seeds, log=session.out.note, run_live=partial(_run_on_local_fleet, session) if live else None
    )
    for experiment in experiments:
        experiment.check_settings(settings)
    if gif:
        _check_gif_option(experiments)
    flags = {
        "--quick": quick,
        "--gif": gif,
        f"--seeds {seeds}": seeds,
        "--live": live,
        f"--parallel {parallel}": parallel > 1,
    }
    command_line = " ".join(["fogctl paper run", *names, *(flag for flag, is_set in flags.items() if is_set)])
    folder = out or cache_folder("paper")
    with explain_os_error(f"results cannot be kept in {folder}", "name another folder with --out"):
        # A stored run is reused only while these data files and this source code are unchanged.
        store = RunStore(folder / ".runs", data_paths(settings.env), package_folders((*PACKAGES, "fog_lab")))
    reports: list[dict[str, Any]] = []
    with interrupt_on_signals(), closing(RunPool(parallel)) if parallel > 1 else nullcontext() as pool:
        settings = replace(settings, runner=Runner(store, pool, fresh))
        for experiment in experiments:
            outcome, data = _run_experiment(session, experiment, settings, command_line, folder)
            report_folder = out
            if out is None and (experiment.always_writes_plots or (gif and experiment.has_animations)):
                report_folder = Path(experiment.name)
            lines = _render_report(session, experiment, outcome, data, report_folder, gif)
            if not session.out.json:
                session.out.result(data, ["", *lines] if reports else lines)
            reports.append(data)
    session.out.result(reports[0] if len(reports) == 1 else {"reports": reports})
    store.discard(settings.runner.finished)  # the command is complete, so there is nothing left to resume


def _check_gif_option(experiments: list[Experiment]) -> None:
    """Raise ConfigError if --gif cannot be honoured, so that the command fails before any experiment runs."""
    from fog_lab.papers import EXPERIMENTS
    from fog_learning.environments.animation.files import check_format

    if not any(experiment.has_animations for experiment in experiments):
        animated = ", ".join(name for name, experiment in EXPERIMENTS.items() if experiment.has_animations)
        raise ConfigError(f"--gif: {experiments[0].name} has no animation; experiments with one: {animated}")
    check_format(".gif")


def _run_experiment(
    session: Session, experiment: Experiment, settings: ExperimentSettings, command_line: str, folder: Path
) -> tuple[ExperimentOutcome, dict[str, Any]]:
    """Run one experiment, and return its outcome and its report as JSON.

    If it is interrupted or fails, the runs that it has finished are written to `folder`.
    """
    from fog_lab.papers import report

    runner = settings.runner
    started_at = time.monotonic()
    earlier_run_count = len(runner.finished)
    try:
        with ProgressView() as view:
            runner.on_progress = partial(_show_progress, view, experiment.name)
            outcome = experiment.run(settings)
    except BaseException as error:
        if runs := list(runner.finished.values())[earlier_run_count:]:
            file = report.write_partial(folder, experiment, command_line, runs)
            resume_hint = (
                f"the finished runs ({len(runs)}) are in {file}; "
                "the same command resumes from them, unless it has --fresh"
            )
            if isinstance(error, KeyboardInterrupt):
                raise KeyboardInterrupt(resume_hint) from None
            session.out.note(resume_hint)
        raise
    report.partial_file(folder, experiment).unlink(missing_ok=True)
    date = time.strftime("%Y-%m-%d", time.gmtime())
    runs = list(runner.finished.values())[earlier_run_count:]
    return outcome, report.as_json(
        experiment,
        outcome,
        quick=settings.quick,
        took_s=time.monotonic() - started_at,
        command=command_line,
        date=date,
        runs=runs,
    )


def _show_progress(view: ProgressView, name: str, progress: RunsProgress) -> None:
    count_text = f"{progress.finished} of {progress.total} runs"
    if progress.reused:
        count_text += f", {progress.reused} from before"
    running_text = progress.running[0][0] if progress.running else ""
    if len(progress.running) > 1:
        running_text += f" and {len(progress.running) - 1} more"
    title = f"{name}, {progress.title}" if progress.title else name
    view.show(title, progress.fraction, count_text, running_text)


def _render_report(
    session: Session,
    experiment: Experiment,
    outcome: ExperimentOutcome,
    data: dict[str, Any],
    out: Path | None,
    gif: bool,
) -> list[str]:
    """Return the report as lines of text. If `out` is given, also write its files there and list them in `data`."""
    from fog_lab.papers import report

    lines = [
        f"{experiment.name}: {data['title']} ({data['source']})",
        "",
        *format_full_table(("row", "column", "paper", "ours", "unit", "note"), report.row_cells(outcome.rows)),
    ]
    for table in outcome.tables:
        lines += ["", table.title, *format_full_table(table.columns, table.rows)]
    lines += ["", "setting: " + ", ".join(f"{key} {value}" for key, value in outcome.setting.items())]
    for title, sentences in (
        ("findings", outcome.findings),
        ("simulated", outcome.simulated),  # which parts are real, simulated or modelled
        ("assumptions", outcome.assumptions),
    ):
        if sentences:
            lines += ["", title, *(f"- {sentence}" for sentence in sentences)]
    if out is not None:
        files, no_plots_reason = report.write_report(out, experiment, outcome, data, gif)
        data["files"] = [str(file) for file in files]
        lines += ["", *(f"wrote {file}" for file in files)]
        if no_plots_reason:
            data["no_plots"] = no_plots_reason
            session.out.note(no_plots_reason)
    return lines


def _run_on_local_fleet(session: Session, spec: dict[str, Any], agents: int, sites: int) -> dict[str, Any]:
    """Run a job on a fleet on this machine, and return its final status as JSON.

    `sites` is the number of local networks, each with its own broker. The result also has `broker_bytes`, the traffic
    through each broker, and `stray_bytes`, a site's internal traffic that reached another broker. Raises JobFailed if
    the job fails.
    """
    from fogctl.watching import follow_job
    from foglearn.fleet.local_fleet import LocalFleet

    with (
        tempfile.TemporaryDirectory(prefix="foglearn-live-") as folder,
        LocalFleet(Path(folder), agents, sites=sites) as fleet,
        fleet.client_without_timeout(session.out.note) as client,
    ):
        fleet.wait_for_nodes(client, agents + 1, math.inf, session.out.note)  # the fleet adds one cloud node
        status = follow_job(client, client.ask(SubmitJob(spec)).job, session.out)
        require_finished(status)
        return reply_to_json(status) | fleet.traffic()
