"""Finds and stops the job that serves a model, and chooses the version that a model's name alone means."""

from __future__ import annotations

from collections.abc import Collection

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import JobSummary
from fog_common.wire.api.models import LATEST, split_reference
from fog_common.wire.api.requests import ListJobs, ListModels
from fog_common.wire.api.version_choice import VersionChoice, choose_newest_usable
from foglearn.job_polling import RequestClient


def choose_version(client: RequestClient, model: str, in_use: Collection[int] = ()) -> VersionChoice:
    """Return the newest version that is not set aside or is `in_use`, unless `model` has a number or a tag.

    Raises:
        ConfigError: There is no such model.
        Refused: All of its versions are set aside.
    """
    name, selector = split_reference(model)
    if selector != LATEST:
        return VersionChoice(model)
    rows = client.ask(ListModels(name)).versions
    return choose_newest_usable(name, {int(row.model.partition(":")[2]): row.set_aside or "" for row in rows}, in_use)


def find_serving_job(client: RequestClient, model: str) -> JobSummary:
    """Return the job that serves a model and has not ended. Its own name finds it too.

    Raises:
        ConfigError: No job serves the model, or the version that `model` names.
    """
    name, selector = split_reference(model)
    servings = [(job, job.serving) for job in client.ask(ListJobs(active=True)).jobs if job.serving is not None]
    for job, serving in servings:
        if serving.model == name and selector not in (LATEST, serving.version):
            raise ConfigError(f"{job.job} serves {name}:{serving.version}; name the model alone, as {name}")
        if serving.model == name:
            return job
    if named_job := next((job for job, _ in servings if name in (job.job, job.name)), None):
        return named_job
    served = ", ".join(sorted(serving.model for _, serving in servings))
    raise ConfigError(f"no job serves {name}" + (f" (served: {served})" if served else ""))


def current_job_id(client: RequestClient, job: str) -> str:
    """Return the id of the serving job that now has this name, or else `job` itself.

    A job that is started again keeps its name but gets a new id, such as serve-digits-2, which a script cannot know.
    """
    active_jobs = client.ask(ListJobs(active=True)).jobs
    if any(active.job == job for active in active_jobs):
        return job
    return next((active.job for active in active_jobs if active.serving is not None and active.name == job), job)
