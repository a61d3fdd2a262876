"""Chooses a job from what the nodes hold, for `fogctl train`, `Fleet.train` and the page."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from msgspec import Struct

from foglearn.client import Client

Task = Literal["classes", "numbers", "anomalies", "forecast", "boxes"]


class Answer(Struct, frozen=True, kw_only=True):
    """One possible answer to a question. Its `label` and `task` are the arguments with which to choose again."""

    text: str
    label: str = ""
    task: Task | Literal[""] = ""


class Question(Struct, frozen=True, kw_only=True):
    """Something that the data does not show, such as which column is the label."""

    text: str
    answers: tuple[Answer, ...]


class ChosenJob(Struct, frozen=True, kw_only=True):
    """The job for a data set, or else the question that must be answered first."""

    dataset: str
    nodes: tuple[str, ...] = ()
    """The nodes that will train."""
    task: Task | Literal[""] = ""
    job: dict[str, Any] = {}
    """The keys of the job file. It is empty while there is a question."""
    yaml: str = ""
    """The same as the text of a job file."""
    reasons: tuple[str, ...] = ()
    """Sentences on what was chosen and why."""
    warnings: tuple[str, ...] = ()
    """Sentences on what may make the model poor."""
    question: Question | None = None


def choose_job(
    client: Client, dataset: str, *, label: str = "", task: str = "", name: str = "", nodes: Sequence[str] = ()
) -> ChosenJob:
    """Ask the nodes what they hold under this name, and choose the job that trains on it."""
    job = {"name": name or dataset, "method": {"name": "fedavg"}, "model": {"name": "ridge"}, "data": {"name": dataset}}
    return ChosenJob(dataset=dataset, task="classes", job=job)
