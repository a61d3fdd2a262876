"""`fogctl train` chooses a job from what a data set holds, and runs it on the fleet or on this machine."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from fog_common import config
from fog_common.errors import ConfigError, Unreachable, explain_os_error
from fog_common.ids import is_id
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.text import path_argument
from fogctl.commands.jobs import AtMostOption, DetailsOption, follow_to_end
from fogctl.commands.recordings import OnOption
from fogctl.jobfile import SetOption, parse_overrides, read_job_spec, validate_job
from fogctl.selection import parse_node_selector
from fogctl.session import Session, argument, option
from fogctl.show.output import write_line, write_note, write_warning

if TYPE_CHECKING:
    from foglearn.client import Client
    from foglearn.training import Answer, ChosenJob, Question

EPILOG: Final = (
    "A name means the fleet's data set. A path, such as ./photos or pump.csv, is trained on here, without a fleet. "
    "So is a name that the fleet lacks, or with no fleet configured, if a folder has that name. "
    "See `fogctl docs train-on-your-data`."
)


def train(
    session: Session,
    data: str = argument("DATASET", "A data set of the nodes, or a folder or file of this machine."),
    label: str = option("", "The column to predict, or that marks faults.", "COLUMN"),
    task: str = option("", "classes, numbers, anomalies, forecast or boxes (default: from the data).", "TASK"),
    name: str = option("", "Name of the model (default: that of the data set).", "NAME"),
    on: OnOption = None,
    sets: SetOption = None,
    write: Path | None = option(None, "Write the chosen job to a new file, and train nothing.", "FILE", flag="--out"),
    job: Path | None = option(None, "Train on this machine with this job file, as from --out.", "FILE"),
    at_most: AtMostOption = None,
    details: DetailsOption = False,
) -> None:
    """Train a model on a data set. The task, the model and its test are chosen from the data."""
    from foglearn.choosing.fleet_data import fleet_has_dataset
    from foglearn.choosing.local_data import BUILT_IN_LABELS, find_local_path
    from foglearn.training import choose_job, choose_local_job

    if write is not None and os.path.lexists(write := write.expanduser()):
        raise ConfigError(f"--out: {write} exists; remove it, or name another file")
    session.allow_plugin_methods()
    if job is not None:
        if label or task or on or write:
            raise ConfigError("--job takes all choices from its file; leave out --label, --task, --on and --out")
        if find_local_path(data) is None and data not in BUILT_IN_LABELS:
            raise ConfigError(
                f"{data}: there is no such folder or file; on a fleet, use `fogctl submit {path_argument(job)} --wait`"
            )
        _train_here(session, data, read_job_spec(job, name=name or None, overrides=sets), details)
        return
    options: dict[str, Any] = {
        "name": name,
        "changes": dict(parse_overrides(sets)),
    }
    is_here = find_local_path(data) is not None
    is_name = is_id(data)
    if is_name and (on or session.names_fleet or not (is_here or data in BUILT_IN_LABELS)):
        select = parse_node_selector(on or ())
        try:
            with session.client() as client:
                if not is_here or on or fleet_has_dataset(client, data):
                    if os.path.exists(data):
                        session.out.note(f"This is the fleet's {data}. For the one in this folder, write ./{data}.")
                    choose = partial(choose_job, client, data, nodes=select, log=session.out.note, **options)
                    chosen = _settle(session, choose, label, task)
                    if write is not None:
                        _write_job(session, chosen, write, f"fogctl submit {path_argument(write)} --wait")
                    else:
                        _train_on_fleet(session, client, chosen, at_most, details)
                    return
        except Unreachable as error:
            if not os.path.exists(data):
                raise
            raise Unreachable(f"{error}; to train on this machine instead, write ./{data}") from None
        session.out.note(f"No node has a data set {data}, so this machine trains on its own.")
    elif on:
        raise ConfigError(f"--on selects nodes, but {data} is a path on this machine; leave it out, or name a data set")
    chosen = _settle(session, partial(choose_local_job, data, **options), label, task)
    if write is not None:
        _write_job(session, chosen, write, f"fogctl train {path_argument(data)} --job {path_argument(write)}")
    else:
        _train_here(session, data, _explained_spec(session, chosen), details)


def _settle(session: Session, choose: Callable[..., ChosenJob], label: str, task: str) -> ChosenJob:
    """Choose the job. An open question is asked on a terminal, and is an error elsewhere."""
    from foglearn.training import question_error

    while (chosen := choose(label=label, task=task)).question is not None:
        if not (session.out.can_ask and sys.stderr.isatty()):
            raise question_error(chosen.question)
        answer = _ask(chosen.question)
        label, task = answer.label, answer.task or task
    return chosen


def _ask(question: Question) -> Answer:
    write_note(question.text)
    for number, answer in enumerate(question.answers, 1):
        write_note(f"{number:3}  {answer.text}")
    answers: dict[str, Answer] = {answer.label: answer for answer in question.answers if answer.label}
    answers |= {str(number): answer for number, answer in enumerate(question.answers, 1)}
    while (reply := typer.prompt("Number", err=True).strip()) not in answers:
        write_note(f"Type a number from 1 to {len(question.answers)}.")
    return answers[reply]


def _explain(session: Session, chosen: ChosenJob, will_train: bool) -> None:
    from foglearn.choosing.examples import ROUGH_THRESHOLD

    for reason in chosen.reasons:
        session.out.note(reason)
    for warning in chosen.warnings:
        if not (will_train and warning.startswith(ROUGH_THRESHOLD)):  # the finished job warns with exact figures
            write_warning(warning)


def _checked_spec(chosen: ChosenJob) -> dict[str, Any]:
    from fog_learning.validation.job_reader import stated_spec

    document = config.Document(chosen.job, "")
    return stated_spec(document, validate_job(document)[0])


def _explained_spec(session: Session, chosen: ChosenJob) -> dict[str, Any]:
    """Return the validated job, after saying what was chosen. A missing package is reported first."""
    from foglearn.training import require_packages

    spec = _checked_spec(chosen)
    require_packages(chosen)
    _explain(session, chosen, will_train=True)
    return spec


def _write_job(session: Session, chosen: ChosenJob, file: Path, next_command: str) -> None:
    _checked_spec(chosen)
    _explain(session, chosen, will_train=False)
    with explain_os_error(f"--out: {file} cannot be written"):
        file.write_text(f"# `fogctl docs job-file` lists all keys.\n{chosen.yaml}", encoding="utf-8")
    lines = [f"The job is in {file}.", f"Next: `{next_command}`"]
    session.out.result({**reply_to_json(chosen), "file": str(file)}, lines, wrap=False)


def _train_on_fleet(session: Session, client: Client, chosen: ChosenJob, at_most: float | None, details: bool) -> None:
    from foglearn import submission

    def log(text: str) -> None:
        if text.startswith("warning: "):
            write_note(text)
        elif details or not text.startswith("filled in"):  # the sentences on the choice have said that
            session.out.note(text)

    spec = _explained_spec(session, chosen)
    reply = submission.submit(client, spec, log=log, warn=write_warning)
    if reply.job != spec["name"]:
        session.out.note(f"This job is called {reply.job}, and gives the next version of the model {spec['name']}.")
    follow_to_end(session, client, reply.job, at_most, details=details)


def _train_here(session: Session, data: str, spec: dict[str, Any], details: bool) -> None:
    """Train on this machine, save the model in the working directory, and print the report."""
    from fogctl.show.progress import ProgressView
    from fogctl.show.summary import brief_result_lines
    from fogctl.show.watch import model_quality_rows, result_lines
    from fogctl.stopping import interrupt_on_signals
    from foglearn.choosing.local_data import find_local_path
    from foglearn.local_training import run_here

    file = Path(f"{spec['name']}.safetensors")
    if file.is_dir() or not os.access(".", os.W_OK):
        raise ConfigError(f"{file} cannot be written here; change to another folder, or use --name")
    replaces_model = file.exists()
    with interrupt_on_signals(), ProgressView() as view:

        def show(fraction: float, text: str) -> None:
            if not session.out.json:
                view.show(spec["name"], fraction, text)

        show(0.0, "learning from the data")
        run = run_here(spec, data, lambda closed, rounds: show(closed / (rounds + 1), f"round {closed} of {rounds}"))
        show(1.0, "trained")
    # Only the weights are kept, since the result's NAME.json could replace a table of that name.
    with tempfile.TemporaryDirectory(dir=".", prefix=".foglearn-") as folder:
        run.result().save(folder).replace(file)
    status = run.status
    for note in status.notes or ():
        session.out.note(f"note: {note}")
    for warning in status.warnings:
        write_warning(warning)
    has_brief_form = status.report and not details
    lines = brief_result_lines(status) if has_brief_form else result_lines(status, model_quality_rows(status, details))
    saved = f"The model is in {file}{', in place of the earlier one' if replaces_model else ''}."
    session.out.result({**reply_to_json(status), "weights": str(file)}, [*lines, "", saved])
    if not session.out.json:
        path = find_local_path(data)
        write_line(f"Next: `fogctl predict {path_argument(file)} {path_argument(path or 'FILE')}`")
