"""The `fogctl job` commands that report on past rounds: `history`, `compare`, `nodes` and `contributions`.

Each fetches a job's status from the coordinator and prints a part of it. `history` can also copy the rounds to an
experiment tracker.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.json_form import round_to_json
from fogctl.commands.jobs import JobArgument
from fogctl.session import Session, argument, option, switch
from fogctl.show.output import write_line
from fogctl.show.servers import server_lines
from foglearn.job_polling import brief_status, training_status

if TYPE_CHECKING:
    from fogctl.loggers.base import RoundLogger


def history(
    session: Session,
    job: JobArgument,
    csv: bool = switch("Print CSV with all metrics at full precision."),
    order: bool = switch("List the updates of asynchronous rounds in the order of their arrival."),
    tensorboard: Path | None = option(None, "Log to this TensorBoard folder (needs the extra `tensorboard`).", "DIR"),
    mlflow: str | None = option(
        None, "Log to this MLflow server, or to sqlite:///FILE (needs the extra `mlflow`).", "URI"
    ),
    follow: bool = switch("Keep logging until the job ends."),
) -> None:
    """Show the completed rounds of a job as a table or CSV, or log them to TensorBoard or MLflow."""
    from fogctl.show.history import arrival_order_lines, csv_lines, history_lines

    uses_tracker = tensorboard is not None or mlflow is not None
    if csv and (uses_tracker or session.out.json):
        raise ConfigError("--csv cannot be combined with --json, --tensorboard or --mlflow; use a command for each")
    if order and (csv or uses_tracker):
        raise ConfigError(
            "--order cannot be combined with --csv, --tensorboard or --mlflow; --json prints the order as data"
        )
    if uses_tracker:
        _log_to_trackers(session, job, tensorboard, mlflow, follow)
        return
    if follow:
        raise ConfigError(
            f"--follow needs --tensorboard or --mlflow; `fogctl job watch {job}` shows the rounds as they complete"
        )
    with session.client() as client:
        status = training_status(client, job)  # has all rounds, and refuses a serving job
    if csv:
        for line in csv_lines(status):
            write_line(line)
    else:
        rounds = [round_to_json(entry) for entry in status.history]
        lines = arrival_order_lines(status) if order else history_lines(status)
        session.out.result({"job": job, "energy_source": status.energy_j.source, "history": rounds}, lines)


def _log_to_trackers(session: Session, job: str, logdir: Path | None, uri: str | None, should_follow: bool) -> None:
    from fogctl.loggers.base import require_library
    from fogctl.watching import follow_job

    for extra, destination in (("tensorboard", logdir), ("mlflow", uri)):
        if destination is not None:
            require_library(extra)
    loggers: list[RoundLogger] = []

    def add_logger(logger: RoundLogger) -> None:
        loggers.append(logger)
        stack.callback(lambda: logger.close(status))  # reads `status` on exit, so it gets the latest one

    def log_status(new_status: JobStatus) -> None:
        for logger in loggers:
            logger.log(new_status)

    with session.client(watching=should_follow) as client, ExitStack() as stack:
        status = training_status(client, job)
        if uri is not None:
            from fogctl.loggers.mlflow import MlflowLogger

            add_logger(MlflowLogger(uri, status))
        if logdir is not None:
            from fogctl.loggers.tensorboard import TensorBoardLogger

            add_logger(TensorBoardLogger(logdir.expanduser(), status))
        if should_follow:
            status = follow_job(client, job, session.out, initial_status=status, on_status=log_status)
        log_status(status)
    runs = [{"place": logger.location, "rounds": logger.last_logged_round} for logger in loggers]
    session.out.result(
        {"job": job, "state": status.state, "runs": runs},
        [f"{job}: {run['rounds']} rounds in {run['place']}" for run in runs],
    )


def compare(
    session: Session,
    jobs: list[str] = argument("JOB JOB...", "Names of two or more jobs."),
    target: float | None = option(
        None,
        "Compare the costs of reaching this value, such as an accuracy (default: the best value that all jobs reach).",
    ),
) -> None:
    """Compare jobs: their results, their costs at equal quality, and the keys in which their files differ."""
    from fogctl.show.comparison import compare_jobs, comparison_lines

    if len(set(jobs)) < 2:
        raise ConfigError("name two or more different jobs; `fogctl job list` shows them")
    with session.client() as client:
        comparison = compare_jobs([training_status(client, job) for job in dict.fromkeys(jobs)], target)
    session.out.result(comparison, comparison_lines(comparison))


def contributions(
    session: Session,
    job: JobArgument,
    csv: bool = switch("Print CSV at full precision."),
) -> None:
    """Show each node's share of what the model has gained, beside the bytes and joules that it has spent."""
    from fogctl.show.contributions import contribution_csv, contribution_lines

    if csv and session.out.json:
        raise ConfigError("--csv cannot be combined with --json; use a command for each")
    with session.client() as client:
        report = brief_status(client, job).contributions  # a brief status has no rounds
    if not report:
        raise Refused(f"{job} does not value its nodes; submit it with `contributions: shapley`")
    if csv:
        for line in contribution_csv(report):
            write_line(line)
    else:
        session.out.result({"job": job, **msgspec.to_builtins(report)}, contribution_lines(report))


def nodes(session: Session, job: JobArgument) -> None:
    """Show a job's nodes with data: their share of the rounds, the accuracy on their data, and their classes."""
    from fogctl.show.slots import slot_lines

    with session.client() as client:
        status = brief_status(client, job)
    if (serving := status.serving) is not None:
        session.out.result(
            {"job": job, "serving": msgspec.to_builtins(serving)}, server_lines(serving) or [status.line]
        )
        return
    session.out.result({"job": job, "slots": msgspec.to_builtins(status.slots)}, slot_lines(status))
