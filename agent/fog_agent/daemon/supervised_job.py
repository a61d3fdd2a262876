"""The record that a node's agent keeps of one job, and the state that its heartbeats report to the coordinator.

A job either trains a model or serves one. Only a serving job has a `deployment`, which lists its releases (the model
versions to load).
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.wire.control.link_report import DOWNLOADED_COUNTER
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.serving.deployment import FileState
from fog_common.wire.serving.shared_memory import MemoryNeed, joint_bytes
from fog_common.wire.text import printable

SIGNAL_NAMES: Final = {4: "SIGILL", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 9: "SIGKILL", 11: "SIGSEGV", 15: "SIGTERM"}
"""The names of the signals that commonly kill workers, by their numbers on Linux."""


MAX_PROBLEMS: Final = 20
MAX_PROBLEM_CHARS: Final = 1000
"""The length to which each problem in a heartbeat is truncated."""


class SupervisedJob(Struct):
    """One job on this node and its worker process. Only the `Supervisor` moves it between phases.

    The phase that heartbeats report follows from the fields, in this order:

    1. If `running` is set, it is "starting" until the worker's first report, and then whatever the worker reports.
    2. If `refused` is set, it is "refused".
    3. If `retry_at` is in the future, it is "exited": the worker has failed and is waiting for its restart.
    4. Otherwise it is "queued".

    `stop_deadline` is set only while `running`, and `given_up` implies `refused`. The record is dropped when `desired`
    is None and the worker has exited. It is not stored, so a restart of the agent clears the failure counts.
    """

    job: str
    desired: DesiredJob | None
    """What the coordinator wants to run. It is None if the job was withdrawn and its worker is stopping."""
    incarnation: int = 0
    """The number of the current or last worker, which rises with every start."""
    submitted_at: float = 0.0
    """The submission time of the job for which the last worker was started. It tells apart jobs of the same name."""
    running: bool = False
    """Whether a process exists or is being started, and its exit has not been reported."""
    started_at: float = 0.0
    startup_s: float | None = None
    """How long the worker took to prepare the job, or None until it has."""
    idle_since: float = 0.0
    """When the last worker exited, or when the job arrived if it has had none."""
    state: WorkerState | None = None
    """The last report of this incarnation, received at `state_received_at`."""
    state_received_at: float = 0.0
    failures: int = 0
    """The number of consecutive failed starts and crashes, which determines the backoff."""
    crashes_without_progress: int = 0
    """The number of consecutive crashes between which no worker made progress."""
    given_up: bool = False
    """Whether the workers have crashed so often that no more are started."""
    retry_at: float = 0.0
    reason: str = ""
    """Why the last worker ended, or why none is being started."""
    refused: bool = False
    denied_by_policy: bool = False
    """Whether the policy of the node's owner forbids the job as it is currently placed."""
    stop_deadline: float | None = None
    """When the worker is killed if it has not exited, or None if it was not asked to stop."""
    killed: bool = False
    """Whether the agent has killed the worker for a fault, which `reason` then names."""
    connecting_since: float | None = None
    """Since when the worker has been trying to reach a broker that the agent can reach. Otherwise None."""
    is_serving_job: bool = False
    failed_to_start: bool = False
    downloaded_bytes: int = 0
    """The downloaded bytes of the job's files, less those that were reported before this worker started."""
    reported_bytes: int = 0
    """The part of `downloaded_bytes` that a heartbeat has already reported."""

    @property
    def is_at_work(self) -> bool:
        """Whether its worker runs, and has not been asked to stop."""
        return self.running and self.stop_deadline is None

    @property
    def problems(self) -> tuple[str, ...]:
        return () if self.state is None else self.state.problems


def with_downloaded_bytes(state: WorkerState, supervised: SupervisedJob) -> WorkerState:
    if not supervised.downloaded_bytes:
        return state
    return replace(state, counters=state.counters | {DOWNLOADED_COUNTER: float(supervised.downloaded_bytes)})


def worker_state(supervised: SupervisedJob, now: float, fetching: tuple[FileState, ...] = ()) -> WorkerState:
    """Return the state of a job for the heartbeat: the worker's own report while it runs, otherwise the agent's own.

    `fetching` lists the job's files that are still missing. Problems are limited in number and length, because user
    code can raise errors of any size, and the broker would drop an oversized heartbeat.
    """
    desired = supervised.desired
    state = replace(
        _base_state(supervised, now),
        submitted_at=supervised.submitted_at if supervised.running or desired is None else desired.submitted_at,
        # A partial placement table may leave out tasks of the job that this node need not know.
        partial_table=desired is not None and desired.placement.partial,
        fetching=fetching,
    )
    state = with_downloaded_bytes(state, supervised)
    if supervised.is_serving_job and desired is not None and not state.view:
        # `view` is the version number of the job's placement on nodes. Report it, so that a coordinator that has
        # restarted from older records does not roll the node back.
        state = replace(state, view=desired.placement.view)
    kept_problems = state.problems[:MAX_PROBLEMS]
    dropped_count = len(state.problems) - len(kept_problems)
    all_fit = all(len(problem) <= MAX_PROBLEM_CHARS and problem.isprintable() for problem in kept_problems)
    if all_fit and not dropped_count:
        return state
    problems = [printable(problem, MAX_PROBLEM_CHARS) for problem in kept_problems]
    if dropped_count:
        problems.append(f"and {dropped_count} more")
    return replace(state, problems=tuple(problems))


def _base_state(supervised: SupervisedJob, now: float) -> WorkerState:
    in_phase = partial(WorkerState, supervised.job, supervised.incarnation)
    state, reason = supervised.state, supervised.reason
    if supervised.running:
        if state is None:
            return in_phase("starting")
        return replace(state, age_s=max(0.0, now - supervised.state_received_at), start_s=supervised.startup_s)
    if supervised.refused:
        problems = supervised.problems or (reason,)
        details = UNSET if state is None else state.error_details
        return in_phase("refused", problems=problems, given_up=supervised.given_up, error_details=details)
    waited_s = max(0.0, now - supervised.idle_since)
    if supervised.retry_at > now:
        return in_phase("exited", problems=(reason,), waited_s=waited_s, retry_s=supervised.retry_at - now)
    return in_phase("queued", problems=(reason,) if reason else (), waited_s=waited_s)


def is_answering_requests(state: WorkerState | None) -> bool:
    """Whether the worker has a model that answers requests."""
    return state is not None and any(task.serving is not None and task.serving.active_version for task in state.tasks)


def is_serving_steadily(supervised: SupervisedJob) -> bool:
    """Return whether the worker answers requests on its own, and tests no other model version.

    That rules out a model that is split across nodes, a helper (which computes some layers for other nodes), and a
    shadow version (which gets copies of the requests). No decision of the coordinator then depends on its counters, so
    they can be reported less often.
    """
    deployment = supervised.desired.deployment if supervised.desired is not None else None
    return (
        deployment is not None
        and is_answering_requests(supervised.state)
        and not (deployment.shadow or deployment.is_helper)
        and deployment.active.split is None
    )


def failed_versions(state: WorkerState | None) -> set[int]:
    """Return the model versions that the worker could not load."""
    if state is None:
        return set()
    return {version for task in state.tasks if task.serving is not None for version in task.serving.failed_versions}


def may_share(desired: DesiredJob) -> bool:
    """Whether the job's worker belongs in the shared process."""
    return desired.deployment is not None and desired.shared_memory is not UNSET


def memory_need_mb(jobs: Iterable[SupervisedJob], use_estimates: bool = False) -> int:
    """Return the memory that the job files request for these workers together, in MB.

    For one that requests none, the coordinator's estimate counts with `use_estimates`, and otherwise nothing.
    """
    needs = []
    for job in jobs:
        if (desired := job.desired) is None:
            continue
        runs_apart = job.state is not None and job.state.has_own_process
        resources = desired.spec.get("resources")
        needed_mb = resources.get("memory_mb") if isinstance(resources, dict) else None
        if isinstance(needed_mb, int):
            needs.append(MemoryNeed(needed_mb * 1_000_000))
        elif use_estimates:
            needs.append(MemoryNeed(desired.memory_bytes, {} if runs_apart else desired.shared_memory or {}))
    return joint_bytes(needs) // 1_000_000


def model_versions(desired: DesiredJob) -> set[int]:
    """Return the model versions that the job's worker should load."""
    deployment = desired.deployment
    return set() if deployment is None else {release.version for release in deployment.releases}


def exit_reason(exit_code: int, hint: str = "") -> str:
    """Describe an exit, as in 'exit code 3: disk full' or 'killed by SIGABRT: free(): invalid pointer'.

    `exit_code` is the exit status, or the negated signal number.
    """
    if exit_code < 0:
        signal_name = SIGNAL_NAMES.get(-exit_code, f"signal {-exit_code}")
        text = f"killed by {signal_name}"
    else:
        text = f"exit code {exit_code}"
    return f"{text}: {hint}" if hint else text
