"""`fogctl submit` and `fogctl job`: submit jobs, watch them, end them, fetch their results."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from textwrap import shorten
from typing import TYPE_CHECKING, Annotated, Final

import typer

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import JobStatus, JobSummary
from fog_common.wire.api.requests import CancelJob, ListJobs, PauseJob, ReadJob, RemoveJob, ResumeJob, StopJob
from fog_common.wire.api.states import ENDED, QUEUED
from fogctl.commands.key import KeyOption
from fogctl.completion import job_names
from fogctl.jobfile import NameOption, SetOption, read_spec
from fogctl.session import Session, command
from fogctl.show.output import duration, error_bar_rows, named_metrics, rounds_text, write, write_note
from fogctl.show.servers import asking_lines, server_lines
from foglearn.job_polling import brief, checked_end, until_answering, until_ended, with_rounds

if TYPE_CHECKING:
    from foglearn.client import Client

app = typer.Typer(no_args_is_help=True, help="Watch and manage jobs, and fetch their results.")
LINE: Final = 160
"""Longest sentence in the list, characters; `fogctl job status` has the whole."""
Name = Annotated[str, typer.Argument(metavar="JOB", help="Name of the job, as `fogctl submit` printed it.", autocompletion=job_names)]
WaitOption = Annotated[
    bool, typer.Option("--wait", help="Wait until the job ends or, for a serving job, until it answers. The exit code reports the outcome.")
]
AtMost = Annotated[
    float | None, typer.Option(min=0.0, metavar="SECONDS", help="Stop waiting after this long, with exit code 5. The job keeps running.")
]


def submit(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The job file.")],
    name: NameOption = None,
    sets: SetOption = None,
    wait: WaitOption = False,
    token: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT", help="Idempotency token of up to 64 characters. Repeating the command with the same token submits no second job."
        ),
    ] = None,
    at_most: AtMost = None,
    key: KeyOption = None,
    unsigned: Annotated[
        bool, typer.Option("--unsigned", help="Do not sign the Learner's project. It then runs only on nodes that trust its digest.")
    ] = False,
) -> None:
    """Validate a job file and submit it to the coordinator."""
    from fog_learning.core.registry import METHODS
    from foglearn import submission

    session.allow_methods()
    spec = read_spec(file, name=name, sets=sets)
    if token is not None and not 0 < len(token) <= 64:
        raise ConfigError("--token: expected 1 to 64 characters")
    with session.client() as client:
        body = submission.submit(
            client, spec, token, key=key, unsigned=unsigned, note=session.out.note, warn=lambda text: write_note(f"warning: {text}")
        )
        again = " (submitted before, with this token)" if body.repeated else ""
        if not again and body.job != spec["name"]:
            again = f" (an ended job has the name {spec['name']}; the new job is called {body.job})"
        if body.replaced:
            again += " (it replaces an attempt that ended before its first round)"
        if not wait:
            session.out.result(body, [f"{body.job}: {body.state}{again}"])
            return
        session.out.note(f"{body.job}: submitted{again}")
        (show_answering if METHODS[spec["method"]["name"]].serves else _follow)(session, client, body.job, at_most)


@command(app, "list")
def list_(session: Session, active: Annotated[bool, typer.Option("--active", help="List only the jobs that have not ended.")] = False) -> None:
    """List all jobs, newest first."""
    body = session.ask(ListJobs(active))
    rows = [(job.job, job.method, job.state, rounds_text(job), str(job.nodes), _age(job, body.now), _note(job)) for job in body.jobs]
    session.out.table(body, ("job", "method", "state", "round", "nodes", "time", "note"), rows, "no jobs: `fogctl submit FILE`", ("nodes", "time"))


@command(app, "status")
def status(session: Session, job: Name) -> None:
    """Show the state of a job and its tasks, and what it is waiting for."""
    from fogctl.show.watch import details

    body = session.ask(ReadJob(job))
    session.out.result(body, details(body))


@command(app, "watch")
def watch(session: Session, job: Name, at_most: AtMost = None) -> None:
    """Watch a job until it ends. The exit code reports the outcome."""
    with session.client(watching=True) as client:
        _follow(session, client, job, at_most)


@command(app, "stop")
def stop(session: Session, job: Name, at_most: AtMost = None) -> None:
    """Finish a job now with its current model, or stop a serving job."""
    with session.client() as client:
        now = brief(client, job)
        client.ask(StopJob(job))
        _follow(session, client, job, at_most, now)


@command(app, "cancel")
def cancel(
    session: Session,
    job: Name,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    discard: Annotated[bool, typer.Option("--discard", help="End the job at once, and discard its model.")] = False,
) -> None:
    """Cancel a job. Its latest model is kept for `fogctl job result`."""
    with session.client() as client:
        try:
            now = brief(client, job)
        except ConfigError:
            if not discard:
                raise
            state = client.ask(CancelJob(job)).state  # perhaps only nodes know it
            session.out.result({"job": job, "state": state, "why": "", "digest": ""}, [f"{job}: ended on the nodes that had it"])
            return
        if now.state not in ENDED and not yes and not session.out.json and sys.stdin.isatty():
            model = "lose its model" if discard else "keep its newest model"
            question = f"{job}: {now.line}. Cancel it?" if now.serving else f"{job} is in round {now.round} of {now.rounds}. Cancel it and {model}?"
            typer.confirm(question, abort=True, err=True)
        client.ask(CancelJob(job, keep=not discard))
        end = until_ended(client, job)
    if end.state not in ENDED:
        later = f"it ends once it has delivered its model; `fogctl job cancel {job} --discard` ends it now, without the model"
        session.out.result({"job": job, "state": end.state, "why": end.why, "digest": ""}, [f"{job}: {end.line}", later])
        return
    model = (
        f"its model is kept{end.version and f' as {end.version}'}: `fogctl job result {job}`"
        if end.digest
        else "the registry keeps its model"
        if end.serving
        else "it has no model"
    )
    session.out.result({"job": job, "state": end.state, "why": end.why, "digest": end.digest}, [f"{job}: {end.line}; {model}"])


@command(app, "pause")
def pause(session: Session, job: Name) -> None:
    """Pause a job and free its nodes for other jobs.

    Its checkpoints stay on the nodes, and the pause does not count against its budgets. Work since the last checkpoint is repeated later.
    """
    body = session.ask(PauseJob(job))
    session.out.result(body, [f"{job}: paused; `fogctl job resume {job}` resumes it"])


@command(app, "resume")
def resume(session: Session, job: Name, wait: WaitOption = False, at_most: AtMost = None) -> None:
    """Resume a paused job as soon as its nodes are free."""
    with session.client() as client:
        before = brief(client, job)
        body = client.ask(ResumeJob(job))
        if wait and before.serving is not None:
            show_answering(session, client, job, at_most)
        elif wait:
            _follow(session, client, job, at_most, before)
        else:
            session.out.result(body, [f"{job}: {brief(client, job).line if body.state == QUEUED else body.state}"])


@command(app, "rm")
def remove(
    session: Session,
    job: Name,
    yes: Annotated[
        bool, typer.Option("--yes", help="Delete the result without asking. Without a terminal, a job that has a model needs this option.")
    ] = False,
) -> None:
    """Delete an ended job with its history, log, result and files on the nodes.

    Its version in the registry is kept.
    """
    with session.client() as client:
        now = brief(client, job)
        digest = now.digest or next((model.digest for model in now.own_models if model.digest), "")
        if digest and not yes and not session.out.json and sys.stdin.isatty():
            model = f", and keep only {now.version} in the registry" if now.version else " and its model"
            yes = typer.confirm(f"{job} has a model of {now.round} rounds. Delete the job{model}?", abort=True, err=True)
        body = client.ask(RemoveJob(job, digest if yes else ""))
    session.out.result(body, [f"{job}: removed" + (f"; {now.version} stays in the registry" if now.version else "")])


@command(app, "result")
def result(
    session: Session,
    job: Name,
    out: Annotated[
        Path, typer.Option(metavar="DIR", help="Folder for JOB.safetensors, JOB.json and any personalised models. It is created if needed.")
    ] = Path("."),
    round_: Annotated[
        str, typer.Option("--round", metavar="best|N", help="Download the model of an earlier round, if the job kept it; see `fogctl docs train`.")
    ] = "",
) -> None:
    """Download the weights and metrics of an ended job."""
    from fogctl.show.classes import class_lines
    from fogctl.show.result_files import written_lines
    from foglearn.result import fetch

    with session.client() as client:
        written = fetch(client, job, out.expanduser(), round_)
    figures = ", ".join(named_metrics(dict(sorted(written["numbers"].items()))))
    notes = [*map(": ".join, error_bar_rows(written["numbers"])), *class_lines(written.get("class_metrics"))]
    notes += [f"problem: {problem}" for problem in written.get("problems", ())]
    session.out.result(written, [f"{job}: {figures or 'no metrics'}", *notes, *written_lines(written)])


@command(app, "plot")
def plot(
    session: Session,
    job: Name,
    out: Annotated[Path, typer.Option(metavar="FILE", help="Image file to write: .png, .svg or .pdf.")],
) -> None:
    """Plot a job's main metrics, bytes and energy by round (needs the extra `plot`)."""
    from fogctl.show.plot import checked, draw

    file = checked(out.expanduser())
    with session.client() as client:
        status = with_rounds(client, job)
    draw(status, file)
    session.out.result({"job": job, "file": str(file), "rounds": len(status.history)}, [f"{file}"])


def show_answering(session: Session, client: Client, job: str, at_most_s: float | None) -> None:
    """Wait until a serving job answers, then print its nodes and how to ask them."""
    client.on_silence = session.out.note
    try:
        status = until_answering(client, job, session.out.note, at_most_s)
    except KeyboardInterrupt:
        raise KeyboardInterrupt(f"{job} keeps running; `fogctl job status {job}` shows it, `fogctl job stop {job}` ends it") from None
    serving = status.serving
    assert serving is not None
    head = f"{serving.model}:{serving.version} ({serving.precision}) answers until `fogctl job stop {job}`"
    session.out.result(status, [head, *server_lines(serving, "  ")])
    for line in () if session.out.json else asking_lines(serving):
        write(line)  # unbroken, to be copied


def _follow(session: Session, client: Client, job: str, at_most_s: float | None, known: JobStatus | None = None) -> None:
    from fogctl.show.watch import summary_lines
    from fogctl.watching import follow

    client.on_silence = session.out.note
    try:
        end = follow(client, job, session.out, at_most_s=at_most_s, known=known)
    except KeyboardInterrupt:
        raise KeyboardInterrupt(f"{job} keeps running; `fogctl job watch {job}` shows it, `fogctl job stop {job}` ends it with its model") from None
    session.out.result(checked_end(end), summary_lines(end))


def _note(job: JobSummary) -> str:
    """The job's sentence without its state and its round, which have columns."""
    if job.serving is not None and (urls := list(dict.fromkeys(server.url for server in job.serving.nodes if server.url))):
        return shorten(f"{job.line}; {', '.join(urls)}", LINE, placeholder=" …")
    return shorten(re.sub(rf"^(round \d+|{job.state}( after \d+ of \d+ rounds)?)([:,] |$)", "", job.line), LINE, placeholder=" …")


def _age(job: JobSummary, now: float) -> str:
    return "-" if job.started_at is None else duration((job.ended_at if job.ended_at is not None else now) - job.started_at - job.paused_s)
