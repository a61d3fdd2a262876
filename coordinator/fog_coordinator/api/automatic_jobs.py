"""The steps that loops, watches and refits share, which all submit jobs in a user's name.

Each stores its phase before it acts, and finds its jobs again by their tokens, so a crash starts nothing twice.
"""

from __future__ import annotations

from typing import Any, Final

from fog_common.errors import Refused
from fog_common.wire.api.requests import SubmitJob
from fog_coordinator.alarms.watch_table import WatchTable
from fog_coordinator.api import job_commands, job_status
from fog_coordinator.core import Core
from fog_coordinator.serving.rollout_controller import NODES_PER_S
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.retraining import LoopTable

STEP_INTERVAL_S: Final = 0.5


def begin_step(core: Core, now: float, table: LoopTable | WatchTable) -> bool:
    """Return whether the table's next step is due, and if so schedule another. A large fleet takes fewer steps."""
    if now < table.next_step_at or core.started_at is None or not core.disk_status.writable:
        return False
    table.next_step_at = now + max(STEP_INTERVAL_S, len(core.node_table) / NODES_PER_S)
    return True


def awaits_first_reports(core: Core, now: float) -> bool:
    has_just_started = now < (core.started_at or 0.0) + core.rules.offline_after_s
    return has_just_started and any(node.awaits_heartbeat for node in core.node_table)


def check_may_submit(core: Core, user: str) -> None:
    if reason := core.operators.refusal(user, SubmitJob.command, "submit"):
        raise Refused(reason)


def live_job_named(core: Core, name: str) -> Job | None:
    return next((job for job in core.live_jobs if job.name == name), None)


def find_job(core: Core, user: str, token: str) -> Job | None:
    stored_token = f"{user}/{token}"
    return next((job for job in core.job_table.jobs if job.token == stored_token), None)


def submit_once(core: Core, now: float, user: str, token: str, spec: dict[str, Any]) -> Job:
    return (
        find_job(core, user, token)
        or core.job_table[job_commands.submit(core, now, user, "", SubmitJob(spec, token)).job].job
    )


def job_line(core: Core, now: float, job: Job) -> str:
    return f"job {job.id}: {job_status.summary(core, now, job).line}"
