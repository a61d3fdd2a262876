"""One job on this node as its agent sees it, and its state in the heartbeat. Pure."""

from __future__ import annotations

from typing import Any, Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.wire.control.link_report import DOWNLOADED
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.serving.deployment import FileState
from fog_common.wire.text import printable

SIGNALS: Final = {4: "SIGILL", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 9: "SIGKILL", 11: "SIGSEGV", 15: "SIGTERM"}
"""Signals that end workers, by their numbers on Linux."""


PROBLEMS: Final = 20
PROBLEM: Final = 1000
"""Characters of the longest problem that is told."""


class Slot(Struct):
    """One job on this node. running: a process exists or is being started, and its exit was not reported."""

    job: str
    desired: DesiredJob | None
    """None: the job is not wanted any more, and its process ends."""
    incarnation: int = 0
    submitted_at: float = 0.0
    """Of the job for which the last worker was started."""
    running: bool = False
    started_at: float = 0.0
    start_s: float | None = None
    """Seconds that the worker took until the job was prepared; None: it is not."""
    since: float = 0.0
    """Without a process: time at which the last one ended, or the job came."""
    state: WorkerState | None = None
    """Last report of this incarnation, received at `state_at`."""
    state_at: float = 0.0
    failures: int = 0
    """Failed starts and ends in a row, by which the pause before the next start grows."""
    ends: int = 0
    """Ends of its workers in a row, without lasting work of any."""
    given_up: bool = False
    """Its workers have ended too often: none is started any more."""
    retry_at: float = 0.0
    reason: str = ""
    """Reason for which the last worker ended, or none is started."""
    refused: bool = False
    barred: bool = False
    """The node's policy does not allow the job as it is placed."""
    stop_by: float | None = None
    """Time at which the worker is killed, if it has not ended by then; None: it was not asked to end."""
    killed: bool = False
    connecting_since: float | None = None
    """Time since which the worker tries to reach the broker, while this daemon has it; None: it does not try."""
    serves: bool = False
    unstarted: bool = False
    """Its last worker could not be started."""
    downloaded_bytes: int = 0
    reported_bytes: int = 0
    """What has arrived for the job's files under this incarnation, and how much of that a heartbeat has reported."""


def with_downloads(state: WorkerState, slot: Slot) -> WorkerState:
    return replace(state, counters=state.counters | {DOWNLOADED: float(slot.downloaded_bytes)}) if slot.downloaded_bytes else state


def worker_state(slot: Slot, now: float, fetching: tuple[FileState, ...] = ()) -> WorkerState:
    """State of one job in the heartbeat: the worker's own report while it runs, otherwise the agent's. Problems are cut: a job's own module may
    raise an error of any length, and no broker takes a heartbeat with a thousand of them."""
    submitted_at = slot.submitted_at if slot.running or slot.desired is None else slot.desired.submitted_at
    state = replace(
        _state(slot, now), submitted_at=submitted_at, partial=slot.desired is not None and slot.desired.placement.partial, fetching=fetching
    )
    state = with_downloads(state, slot)
    if slot.serves and slot.desired is not None and not state.view:  # a coordinator with an older journal must not take the node back
        state = replace(state, view=slot.desired.placement.view)
    if all(len(problem) <= PROBLEM and problem.isprintable() for problem in state.problems[:PROBLEMS]) and len(state.problems) <= PROBLEMS:
        return state
    more = (f"and {len(state.problems) - PROBLEMS} more",) if len(state.problems) > PROBLEMS else ()
    return replace(state, problems=(*(printable(problem, PROBLEM) for problem in state.problems[:PROBLEMS]), *more))


def _state(slot: Slot, now: float) -> WorkerState:
    if slot.running:
        if slot.state is None:
            return WorkerState(slot.job, slot.incarnation, "starting")
        return replace(slot.state, age_s=max(0.0, now - slot.state_at), start_s=slot.start_s)
    if slot.refused:
        problems = slot.state.problems if slot.state is not None and slot.state.problems else (slot.reason,)
        details = UNSET if slot.state is None else slot.state.error_details
        return WorkerState(slot.job, slot.incarnation, "refused", problems=problems, given_up=slot.given_up, error_details=details)
    waited_s = max(0.0, now - slot.since)
    if slot.retry_at > now:
        return WorkerState(slot.job, slot.incarnation, "exited", problems=(slot.reason,), waited_s=waited_s, retry_s=slot.retry_at - now)
    return WorkerState(slot.job, slot.incarnation, "queued", problems=(slot.reason,) if slot.reason else (), waited_s=waited_s)


def answers(state: WorkerState | None) -> bool:
    """Whether the worker has a model that answers requests."""
    return state is not None and any(task.serving is not None and task.serving.answering for task in state.tasks)


def serves_steadily(slot: Slot) -> bool:
    """Whether its worker answers with a whole model and tries out no other, so that no decision of the coordinator waits for its counts."""
    deployment = slot.desired.deployment if slot.desired is not None else None
    return deployment is not None and answers(slot.state) and not (deployment.shadow or deployment.segment) and deployment.active.split is None


def failed_versions(state: WorkerState | None) -> set[int]:
    """Versions of a model that the worker could not load."""
    return {version for task in (state.tasks if state is not None else ()) if task.serving is not None for version in task.serving.failed}


def memory_need_mb(desired: DesiredJob | None, estimated: bool = False) -> int:
    """Memory of a worker by the job file, in MB; 0 if the file does not give it. estimated: then the coordinator's estimate counts."""
    resources: Any = {} if desired is None else desired.spec.get("resources", {})
    need = resources.get("memory_mb") if isinstance(resources, dict) else None
    if isinstance(need, int):
        return need
    return desired.memory_bytes // 1_000_000 if estimated and desired is not None else 0


def versions_of(desired: DesiredJob) -> set[int]:
    """The versions of a model that the job's worker is to load."""
    deployment = desired.deployment
    return set() if deployment is None else {release.version for release in deployment.releases}


def exit_reason(code: int, hint: str = "") -> str:
    """'exit code 3: disk full', 'killed by SIGABRT: free(): invalid pointer'. code: exit status, or minus the signal."""
    text = f"killed by {SIGNALS.get(-code, f'signal {-code}')}" if code < 0 else f"exit code {code}"
    return f"{text}: {hint}" if hint else text
