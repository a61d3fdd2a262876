"""Takes the next step of every watch and of every served anomaly model, with the commands that an operator would use."""

from __future__ import annotations

from fog_common.errors import FogError
from fog_common.wire.api.states import ENDED_STATES, FAILED, RUNNING
from fog_coordinator.alarms.watch_table import SourceWatch
from fog_coordinator.api import job_commands
from fog_coordinator.api.automatic_jobs import begin_step, check_may_submit, submit_once
from fog_coordinator.core import Core
from fog_coordinator.watching.first_model import FirstModel
from fog_coordinator.watching.lost_version import recovered_job
from fog_coordinator.watching.refits import Refits


def step_watches(core: Core, now: float) -> None:
    table = core.alarms.watches
    if not begin_step(core, now, table):
        return
    for watch in list(table.by_model.values()):
        step_watch(core, now, watch)
    for job in core.job_table.source_jobs:
        if job.serving is not None and job.state == RUNNING:
            if (running := table.running(job.serving.model)) and running.phase != "serving":
                continue  # it was restored, and is making a first model to refit
            progress = table.progress(job.serving.model)
            try:
                progress.line = Refits(core, now, job).step()
            except FogError as error:
                progress.line = f"{job.serving.model} cannot be refitted: {error}"


def step_watch(core: Core, now: float, watch: SourceWatch) -> None:
    first_model = FirstModel(core, now, watch)
    try:
        first_model.delete_recordings()
        if watch.stopped_at is None and not watch.job:
            check_may_submit(core, watch.user)
        if watch.stopped_at is None and watch.phase != "serving":
            core.alarms.watches.progress(watch.model).line = first_model.step()
        if watch.stopped_at is None and watch.phase == "serving":
            _follow_serving(core, now, watch)
    except FogError as error:
        stop(core, now, watch, str(error))


def stop(core: Core, now: float, watch: SourceWatch, failure: str = "") -> None:
    """A watch without a model will begin anew. Any other keeps all that it has learned."""
    for job in core.live_jobs:
        if job.id == watch.job:
            job_commands.stop(core, now, job)
        elif job.token.endswith(watch.token("train")):
            core.cancel(now, job)
    if watch.phase != "serving":
        watch.record_again()
    watch.stopped_at, watch.failure, watch.job = watch.stopped_at or now, failure, ""
    core.alarms.watches.save(watch)


def _follow_serving(core: Core, now: float, watch: SourceWatch) -> None:
    if not watch.job:
        token = watch.token(f"serve {watch.starts}")
        watch.job = (recovered_job(core, watch) or submit_once(core, now, watch.user, token, watch.serving)).id
        core.alarms.watches.save(watch)
    elif (entry := core.job_table.get(watch.job)) is None or entry.job.state in ENDED_STATES:
        reason = f": {entry.job.reason}" if entry and entry.job.reason else ""
        has_failed = entry is not None and entry.job.state == FAILED  # otherwise a person has ended it
        stop(core, now, watch, f"its job {watch.job} has failed{reason}" if has_failed else "")
