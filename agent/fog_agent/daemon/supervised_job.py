"""One job on this node as its agent sees it, and its state in the heartbeat. Pure."""

from __future__ import annotations

from typing import Any, Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.wire.control.link_report import DOWNLOADED_COUNTER
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.serving.deployment import FileState
from fog_common.wire.text import printable

SIGNAL_NAMES: Final = {4: "SIGILL", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 9: "SIGKILL", 11: "SIGSEGV", 15: "SIGTERM"}
"""Signals that end workers, by their numbers on Linux."""


MAX_PROBLEMS: Final = 20
MAX_PROBLEM_CHARS: Final = 1000
"""Characters of the longest problem that is told."""


class SupervisedJob(Struct):
    """One job on this node. running: a process exists or is being started, and its exit was not reported."""

    job: str
    desired: DesiredJob | None
    """None: the job is not wanted any more, and its process ends."""
    incarnation: int = 0
    submitted_at: float = 0.0
    """Of the job for which the last worker was started."""
    running: bool = False
    started_at: float = 0.0
    startup_s: float | None = None
    """Seconds that the worker took until the job was prepared; None: it is not."""
    idle_since: float = 0.0
    """Without a process: time at which the last one ended, or the job came."""
    state: WorkerState | None = None
    """Last report of this incarnation, received at `state_received_at`."""
    state_received_at: float = 0.0
    failures: int = 0
    """Failed starts and ends in a row, by which the pause before the next start grows."""
    crashes_without_progress: int = 0
    """Ends of its workers in a row, without lasting work of any."""
    given_up: bool = False
    """Its workers have ended too often: none is started any more."""
    retry_at: float = 0.0
    reason: str = ""
    """Reason for which the last worker ended, or none is started."""
    refused: bool = False
    denied_by_policy: bool = False
    """The node's policy does not allow the job as it is placed."""
    stop_deadline: float | None = None
    """Time at which the worker is killed, if it has not ended by then; None: it was not asked to end."""
    killed: bool = False
    connecting_since: float | None = None
    """Time since which the worker tries to reach the broker, while this daemon has it; None: it does not try."""
    is_serving_job: bool = False
    failed_to_start: bool = False
    """Its last worker could not be started."""
    downloaded_bytes: int = 0
    reported_bytes: int = 0
    """What has arrived for the job's files under this incarnation, and how much of that a heartbeat has reported."""


def with_downloaded_bytes(state: WorkerState, supervised: SupervisedJob) -> WorkerState:
    return (
        replace(state, counters=state.counters | {DOWNLOADED_COUNTER: float(supervised.downloaded_bytes)})
        if supervised.downloaded_bytes
        else state
    )


def worker_state(supervised: SupervisedJob, now: float, fetching: tuple[FileState, ...] = ()) -> WorkerState:
    """State of one job in the heartbeat: the worker's own report while it runs, otherwise the agent's. Problems are cut: a job's own module may
    raise an error of any length, and no broker takes a heartbeat with a thousand of them."""
    submitted_at = (
        supervised.submitted_at if supervised.running or supervised.desired is None else supervised.desired.submitted_at
    )
    state = replace(
        _base_state(supervised, now),
        submitted_at=submitted_at,
        partial_table=supervised.desired is not None and supervised.desired.placement.partial,
        fetching=fetching,
    )
    state = with_downloaded_bytes(state, supervised)
    if (
        supervised.is_serving_job and supervised.desired is not None and not state.view
    ):  # a coordinator with an older journal must not take the node back
        state = replace(state, view=supervised.desired.placement.view)
    if (
        all(len(problem) <= MAX_PROBLEM_CHARS and problem.isprintable() for problem in state.problems[:MAX_PROBLEMS])
        and len(state.problems) <= MAX_PROBLEMS
    ):
        return state
    overflow_note = (f"and {len(state.problems) - MAX_PROBLEMS} more",) if len(state.problems) > MAX_PROBLEMS else ()
    return replace(
        state,
        problems=(
            *(printable(problem, MAX_PROBLEM_CHARS) for problem in state.problems[:MAX_PROBLEMS]),
            *overflow_note,
        ),
    )


def _base_state(supervised: SupervisedJob, now: float) -> WorkerState:
    if supervised.running:
        if supervised.state is None:
            return WorkerState(supervised.job, supervised.incarnation, "starting")
        return replace(
            supervised.state, age_s=max(0.0, now - supervised.state_received_at), start_s=supervised.startup_s
        )
    if supervised.refused:
        problems = (
            supervised.state.problems
            if supervised.state is not None and supervised.state.problems
            else (supervised.reason,)
        )
        details = UNSET if supervised.state is None else supervised.state.error_details
        return WorkerState(
            supervised.job,
            supervised.incarnation,
            "refused",
            problems=problems,
            given_up=supervised.given_up,
            error_details=details,
        )
    waited_s = max(0.0, now - supervised.idle_since)
    if supervised.retry_at > now:
        return WorkerState(
            supervised.job,
            supervised.incarnation,
            "exited",
            problems=(supervised.reason,),
            waited_s=waited_s,
            retry_s=supervised.retry_at - now,
        )
    return WorkerState(
        supervised.job,
        supervised.incarnation,
        "queued",
        problems=(supervised.reason,) if supervised.reason else (),
        waited_s=waited_s,
    )


def is_answering_requests(state: WorkerState | None) -> bool:
    """Whether the worker has a model that answers requests."""
    return state is not None and any(task.serving is not None and task.serving.active_version for task in state.tasks)


def is_serving_steadily(supervised: SupervisedJob) -> bool:
    """Whether its worker answers with a whole model and tries out no other, so that no decision of the coordinator waits for its counts."""
    deployment = supervised.desired.deployment if supervised.desired is not None else None
    return (
        deployment is not None
        and is_answering_requests(supervised.state)
        and not (deployment.shadow or deployment.is_helper)
        and deployment.active.split is None
    )


def failed_versions(state: WorkerState | None) -> set[int]:
    """Versions of a model that the worker could not load."""
    return {
        version
        for task in (state.tasks if state is not None else ())
        if task.serving is not None
        for version in task.serving.failed_versions
    }


def memory_need_mb(desired: DesiredJob | None, use_estimate: bool = False) -> int:
    """Memory of a worker by the job file, in MB; 0 if the file does not give it. estimated: then the coordinator's estimate counts."""
    resources: Any = {} if desired is None else desired.spec.get("resources", {})
    needed_mb = resources.get("memory_mb") if isinstance(resources, dict) else None
    if isinstance(needed_mb, int):
        return needed_mb
    return desired.memory_bytes // 1_000_000 if use_estimate and desired is not None else 0


def model_versions(desired: DesiredJob) -> set[int]:
    """The versions of a model that the job's worker is to load."""
    deployment = desired.deployment
    return set() if deployment is None else {release.version for release in deployment.releases}


def exit_reason(exit_code: int, hint: str = "") -> str:
    """'exit code 3: disk full', 'killed by SIGABRT: free(): invalid pointer'. code: exit status, or minus the signal."""
    text = (
        f"killed by {SIGNAL_NAMES.get(-exit_code, f'signal {-exit_code}')}"
        if exit_code < 0
        else f"exit code {exit_code}"
    )
    return f"{text}: {hint}" if hint else text
