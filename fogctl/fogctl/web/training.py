"""The operations of the HTTP API that choose a job for a data set, and submit it."""

from __future__ import annotations

from typing import Literal

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import JobSubmitted
from fog_common.wire.types import StrictStruct
from fogctl.web.workflows import OperationContext, submit_spec
from foglearn.jobfile import checked_spec
from foglearn.training import ChosenJob, Task, choose_job, require_packages


class TrainingChoice(StrictStruct):
    dataset: str
    """The name of a data set of the fleet. It is never taken for a path."""
    label: str = ""
    """The column of a table that the model is to predict."""
    task: Task | Literal[""] = ""
    """What the model is to do. If it is empty, the data decides."""
    name: str = ""
    """The name of the job and its model; by default that of the data set."""
    nodes: tuple[str, ...] = ()
    """Train only on these nodes; by default on all that have the data set."""


class TrainingOrder(TrainingChoice):
    token: str = ""
    """An idempotency key: a second request with the same token submits no second job."""


def choose(context: OperationContext, arguments: TrainingChoice) -> ChosenJob:
    """Choose the job for a data set as `fogctl train` does, or return the question that is open. Nothing is trained."""
    with context.gateway.client() as client:
        return choose_job(
            client,
            arguments.dataset,
            label=arguments.label,
            task=arguments.task,
            name=arguments.name,
            nodes=arguments.nodes,
        )


def submit(context: OperationContext, arguments: TrainingOrder) -> JobSubmitted:
    """Submit the job that `train.choose` gives for the same arguments. An open question is an error."""
    chosen = choose(context, arguments)
    if chosen.question is not None:
        raise ConfigError(chosen.question.text)
    require_packages(chosen)
    return submit_spec(context, checked_spec(chosen.job), arguments.token)
