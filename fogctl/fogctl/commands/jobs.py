"""`fogctl submit` and `fogctl job` submit jobs to the coordinator, watch them, end them and fetch their results."""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import shorten
from typing import TYPE_CHECKING, Annotated, Final

import typer

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import JobStatus, JobSummary
from fog_common.wire.api.requests import CancelJob, ListJobs, PauseJob, ReadJob, RemoveJob, ResumeJob, StopJob
from fog_common.wire.api.states import ENDED_STATES, QUEUED
from fog_common.wire.text import format_duration
from fogctl.batch import DryRunOption
from fogctl.commands.key import KeyOption
from fogctl.completion import job_names
from fogctl.jobfile import NameOption, SetOption, read_job_spec
from fogctl.removals import model_digest, remove_jobs, removed_job_text
from fogctl.selection import is_one_name
from fogctl.session import Session, argument, command, option, switch
from fogctl.show.output import error_bar_rows, format_named_metrics, rounds_text, write_line, write_warning
from fogctl.show.servers import example_request_lines, server_lines
from fogctl.show.source_states import event_lines
from foglearn.job_polling import brief_status, require_finished, training_status, wait_until_ended, wait_until_serving
from foglearn.serving_jobs import current_job_id

if TYPE_CHECKING:
    from foglearn.client import Client

app = typer.Typer(no_args_is_help=True, help="Watch and manage jobs, and fetch their results.")
MAX_NOTE_CHARS: Final = 160
"""The longest note that `fogctl job list` shows. `fogctl job status` has the full text."""
JobArgument = Annotated[
    str, typer.Argument(metavar="JOB", help="Name of the job, as `fogctl submit` printed it.", autocompletion=job_names)
]
WaitOption = Annotated[
    bool,
    typer.Option(
        "--wait",
        help="Wait until the job ends or, for a serving job, until it answers. The exit code reports the outcome.",
    ),
]
DetailsOption = Annotated[
    bool, typer.Option("--details", help="Also show all metrics, and the bytes and the energy by purpose.")
]
AtMostOption = Annotated[
    float | None,
    typer.Option(
        min=0.0, metavar="SECONDS", help="Stop waiting after this long, with exit code 5. The job keeps running."
    ),
]


def submit(
    session: Session,
    file: Path = argument("FILE", "The job file."),
    name: NameOption = None,
    sets: SetOption = None,
    wait: WaitOption = False,
    token: str | None = option(
        None,
        "Idempotency token of up to 64 characters. Repeating the command with the same token submits no second job.",
        "TEXT",
    ),
    at_most: AtMostOption = None,
    key: KeyOption = None,
    unsigned: bool = switch("Do not sign the Learner's project. It then runs only on nodes that trust its digest."),
    details: DetailsOption = False,
) -> None:
    """Validate a job file and submit it to the coordinator."""
    from fog_learning.core.registry import METHODS
    from foglearn import submission

    session.allow_plugin_methods()
    spec = read_job_spec(file, name=name, overrides=sets)
    if token is not None and not 0 < len(token) <= 64:
        raise ConfigError("--token: expected 1 to 64 characters")
    with session.client() as client:
        reply = submission.submit(
            client,
            spec,
            token,
            key=key,
            unsigned=unsigned,
            log=session.out.note,
            warn=write_warning,
        )
        remark = " (submitted before, with this token)" if reply.repeated else ""
        if not remark and reply.job != spec["name"]:
            remark = f" (an ended job has the name {spec['name']}; the new job is called {reply.job})"
        if reply.replaced:
            remark += " (it replaces an attempt that ended before its first round)"
        if not wait:
            for note in reply.notes or ():
                session.out.note(f"note: {note}")
            next_step = f"To follow it: fogctl job watch {reply.job}"
            session.out.result(reply, [f"{reply.job}: {reply.state}{remark}", next_step])
            return
        session.out.note(f"{reply.job}: submitted{remark}")
        if METHODS[spec["method"]["name"]].serves:
            show_serving_progress(session, client, reply.job, at_most)
        else:
            follow_to_end(session, client, reply.job, at_most, details=details)


@command(app, "list")
def list_(
    session: Session,
    active: bool = switch("List only the jobs that have not ended."),
) -> None:
    """List all jobs, newest first."""
    reply = session.ask(ListJobs(active))
    rows = [
        (
            job.job,
            job.method,
            job.state,
            rounds_text(job),
            str(job.nodes),
            _run_time_text(job, reply.now),
            _note_cell(job),
        )
        for job in reply.jobs
    ]
    session.out.table(
        reply,
        ("job", "method", "state", "round", "nodes", "time", "note"),
        rows,
        "no jobs: `fogctl submit FILE`",
        ("nodes", "time"),
    )


@command(app, "status")
def status(session: Session, job: JobArgument, details: DetailsOption = False) -> None:
    """Show the state of a job and its tasks, what it is waiting for, and the report on its model."""
    from fogctl.show.watch import job_status_lines

    reply = session.ask(ReadJob(job))
    session.out.result(reply, job_status_lines(reply, details))


@command(app, "watch")
def watch(session: Session, job: JobArgument, at_most: AtMostOption = None, details: DetailsOption = False) -> None:
    """Watch a job until it ends. The exit code reports the outcome."""
    with session.client(watching=True) as client:
        follow_to_end(session, client, job, at_most, details=details)


@command(app, "stop")
def stop(session: Session, job: JobArgument, at_most: AtMostOption = None, details: DetailsOption = False) -> None:
    """Finish a job now with its current model, or stop a serving job."""
    with session.client() as client:
        job = current_job_id(client, job)
        current = brief_status(client, job)
        client.ask(StopJob(job))
        follow_to_end(session, client, job, at_most, current, details)


@command(app, "cancel")
def cancel(
    session: Session,
    job: JobArgument,
    yes: bool = switch("Do not ask for confirmation."),
    discard: bool = switch("End the job at once, and discard its model."),
) -> None:
    """Cancel a job. Its latest model is kept for `fogctl job result`."""
    with session.client() as client:
        try:
            current = brief_status(client, job)
        except ConfigError:
            if not discard:
                raise
            state = client.ask(CancelJob(job)).state  # the job may be known only to the nodes
            session.out.result(
                {"job": job, "state": state, "why": "", "digest": ""}, [f"{job}: ended on the nodes that had it"]
            )
            return
        if current.state not in ENDED_STATES and not yes and session.out.can_ask:
            if current.serving:
                prompt = f"{job}: {current.line}. Cancel it?"
            else:
                model_text = "lose its model" if discard else "keep its newest model"
                prompt = f"{job} is in round {current.round} of {current.rounds}. Cancel it and {model_text}?"
            typer.confirm(prompt, abort=True, err=True)
        client.ask(CancelJob(job, keep=not discard))
        final_status = wait_until_ended(client, job)
    data = {"job": job, "state": final_status.state, "why": final_status.why, "digest": ""}
    if final_status.state not in ENDED_STATES:
        advice = (
            "it ends once it has delivered its model; "
            f"`fogctl job cancel {job} --discard` ends it now, without the model"
        )
        session.out.result(data, [f"{job}: {final_status.line}", advice])
        return
    if final_status.digest:
        version_text = f" as {final_status.version}" if final_status.version else ""
        model_text = f"its model is kept{version_text}: `fogctl job result {job}`"
    elif final_status.serving:
        model_text = "the registry keeps its model"
    else:
        model_text = "it has no model"
    session.out.result(data | {"digest": final_status.digest}, [f"{job}: {final_status.line}; {model_text}"])


@command(app, "pause")
def pause(session: Session, job: JobArgument) -> None:
    """Pause a job and free its nodes for other jobs.

    Its checkpoints stay on the nodes, and the pause does not count against its budgets. Work since the last checkpoint is repeated later.
    """
    with session.client() as client:
        job = current_job_id(client, job)
        reply = client.ask(PauseJob(job))
    session.out.result(reply, [f"{job}: paused; `fogctl job resume {job}` resumes it"])


@command(app, "resume")
def resume(
    session: Session,
    job: JobArgument,
    wait: WaitOption = False,
    at_most: AtMostOption = None,
    details: DetailsOption = False,
) -> None:
    """Resume a paused job as soon as its nodes are free."""
    with session.client() as client:
        job = current_job_id(client, job)
        previous_status = brief_status(client, job)
        reply = client.ask(ResumeJob(job))
        if wait and previous_status.serving is not None:
            show_serving_progress(session, client, job, at_most)
        elif wait:
            follow_to_end(session, client, job, at_most, previous_status, details)
        else:
            state_text = brief_status(client, job).line if reply.state == QUEUED else reply.state
            session.out.result(reply, [f"{job}: {state_text}"])


@command(app, "rm")
def remove(
    session: Session,
    jobs: list[str] | None = argument(
        "[JOB]...", "Names of jobs, or quoted patterns such as 'test-*'.", default=None, autocompletion=job_names
    ),
    state: list[str] | None = option(None, "Select the finished, failed or cancelled jobs. Repeatable.", "STATE"),
    older_than: str | None = option(None, "Select the jobs that ended this long ago, such as 12h or 30d.", "TIME"),
    dry_run: DryRunOption = False,
    yes: bool = switch("Do not ask. Without a terminal, a selector or a job that has a model needs this option."),
) -> None:
    """Delete ended jobs with their history, log, result and files on the nodes.

    Their versions in the registry are kept.
    """
    jobs = jobs or []
    if not is_one_name(jobs) or state or older_than is not None or dry_run:
        remove_jobs(session, jobs, state or (), older_than, dry_run, yes)
        return
    (job,) = jobs
    with session.client() as client:
        current = brief_status(client, job)
        digest = model_digest(current)
        if digest and not yes and session.out.can_ask:
            model = f", and keep only {current.version} in the registry" if current.version else " and its model"
            yes = typer.confirm(
                f"{job} has a model of {current.round} rounds. Delete the job{model}?", abort=True, err=True
            )
        reply = client.ask(RemoveJob(job, digest if yes else ""))
    session.out.result(reply, [f"{job}: {removed_job_text(current)}"])


@command(app, "result")
def result(
    session: Session,
    job: JobArgument,
    out: Path = option(
        Path("."), "Folder for JOB.safetensors, JOB.json and any personalised models. It is created if needed.", "DIR"
    ),
    round_: str = option(
        "",
        "Download the model of an earlier round, if the job kept it; see `fogctl docs train`.",
        "best|N",
        flag="--round",
    ),
) -> None:
    """Download the weights and metrics of an ended job."""
    from fogctl.show.baselines import baseline_lines
    from fogctl.show.classes import class_metric_lines, detection_metric_lines
    from fogctl.show.report import with_plain_loss_names
    from fogctl.show.result_files import result_file_lines
    from foglearn.result import fetch_result

    with session.client() as client:
        written = fetch_result(client, job, out.expanduser(), round_)
    metrics = written["numbers"]
    metrics_text = ", ".join(format_named_metrics(dict(sorted(with_plain_loss_names(metrics).items()))))
    notes = [*map(": ".join, error_bar_rows(metrics)), *baseline_lines(written.get("baseline"))]
    notes += class_metric_lines(written.get("class_metrics"))
    notes += detection_metric_lines(written.get("detection_metrics"))
    notes += [f"problem: {problem}" for problem in written.get("problems", ())]
    session.out.result(written, [f"{job}: {metrics_text or 'no metrics'}", *notes, *result_file_lines(written)])


@command(app, "plot")
def plot(
    session: Session,
    job: JobArgument,
    out: Path = option(..., "Image file to write: .png, .svg or .pdf.", "FILE"),
) -> None:
    """Plot a job's main metrics, bytes and energy by round (needs the extra `plot`)."""
    from fogctl.show.plot import save_plot, validate_plot_path

    file = validate_plot_path(out.expanduser())
    with session.client() as client:
        status = training_status(client, job)
    save_plot(status, file)
    session.out.result({"job": job, "file": str(file), "rounds": len(status.history)}, [f"{file}"])


def show_serving_progress(session: Session, client: Client, job: str, timeout_s: float | None) -> None:
    """Wait until a serving job is ready, then print its nodes, and example requests or where its events appear."""
    client.on_silence = session.out.note  # tells the user if the broker or the coordinator stops answering
    try:
        status = wait_until_serving(client, job, session.out.note, timeout_s)
    except KeyboardInterrupt:
        raise KeyboardInterrupt(
            f"{job} keeps running; `fogctl job status {job}` shows it, `fogctl job stop {job}` ends it"
        ) from None
    serving = status.serving
    assert serving is not None
    heading = (
        f"{serving.model}:{serving.version} ({serving.precision}) answers until `fogctl serve --stop {serving.model}`"
    )
    session.out.result(status, [heading, *server_lines(serving, "  ")])
    if not session.out.json:
        for warning in status.warnings:
            write_warning(warning)
        # A job that reads its own sources needs no requests.
        for line in event_lines(serving) or example_request_lines(serving):
            write_line(line)  # not wrapped, so that it can be copied


def follow_to_end(
    session: Session,
    client: Client,
    job: str,
    timeout_s: float | None,
    initial_status: JobStatus | None = None,
    details: bool = False,
) -> None:
    """Show a job's progress until it ends, then print its summary. Raises an error unless the job finished."""
    from fogctl.serve_hint import source_option
    from fogctl.show.summary import training_summary_lines
    from fogctl.watching import follow_job

    client.on_silence = session.out.note
    try:
        final_status = follow_job(client, job, session.out, timeout_s=timeout_s, initial_status=initial_status)
    except KeyboardInterrupt:
        raise KeyboardInterrupt(
            f"{job} keeps running; `fogctl job watch {job}` shows it, `fogctl job stop {job}` ends it with its model"
        ) from None
    require_finished(final_status)
    options = source_option(client, final_status) if final_status.version and not session.out.json else ""
    session.out.result(final_status, training_summary_lines(final_status, details, serve_options=options))


def _note_cell(job: JobSummary) -> str:
    """Return the job's status line without the state and the round, which have their own columns."""
    servers = job.serving.nodes if job.serving else ()
    urls = dict.fromkeys(server.url for server in servers if server.url)
    if urls:
        note = f"{job.line}; {', '.join(urls)}"
    else:
        state_or_round_prefix = rf"^(round \d+|{job.state}( after \d+ of \d+ rounds)?)([:,] |$)"
        note = re.sub(state_or_round_prefix, "", job.line)
    return shorten(note, MAX_NOTE_CHARS, placeholder=" …")


def _run_time_text(job: JobSummary, now: float) -> str:
    if job.started_at is None:
        return "-"
    end_time = job.ended_at if job.ended_at is not None else now
    return format_duration(end_time - job.started_at - job.paused_s)
