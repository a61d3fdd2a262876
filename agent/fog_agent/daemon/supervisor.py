"""Decides when the workers of one node start, restart and stop.

It is part of the node's agent, and does no I/O: it emits effects, which ask the daemon to do it. The coordinator says
in `Desired` messages which jobs should run here, and the node's owner restricts them with a policy.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from random import Random
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.daemon.effects import AssignWorker, Effect, Exit, KillWorker, Log, StartWorker, StopWorker
from fog_agent.daemon.job_cleanup import JobFileCleanup
from fog_agent.daemon.supervised_job import (
    SupervisedJob,
    exit_reason,
    failed_versions,
    may_share,
    memory_need_mb,
    model_versions,
    with_downloaded_bytes,
    worker_state,
)
from fog_agent.shared.policy import Policy, with_needed_files
from fog_agent.shared.traffic_budget import DayUsage
from fog_common.grouping import drop_oldest
from fog_common.wire.clocks import earliest
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.serving.deployment import FileState, StoredFile

if TYPE_CHECKING:
    from fog_agent.daemon.file_cache import FileCache

DAY_S: Final = 86_400.0
MAX_TRACKED_WORKERS: Final = 1000
"""The number of workers whose last byte totals are remembered."""


class PolicyEnforcer:
    """Applies the node's policy to jobs, and counts bytes, energy and hours against its daily limits.

    A day lasts 24 hours from the first worker or download. All times come from one monotonic clock.
    """

    def __init__(self, node: str, policy: Policy) -> None:
        self._node = node
        self.policy = policy
        self._daily_usage = {"bytes": 0.0, "joules": 0.0, "hours": 0.0}
        self._day_ends_at: float | None = None
        """The end of the current day, or None if none has begun."""
        self._hours_counted_until: float | None = None
        """The time up to which the hours have been counted, or None while no worker runs."""
        self._last_bytes_by_worker: dict[tuple[str, int], int] = {}
        self._last_joules: float | None = None

    def usage(self, now: float, unix_time: float) -> DayUsage:
        return DayUsage(dict(self._daily_usage), unix_time + self._day_ends_at - now if self._day_ends_at else 0.0)

    def resume(self, now: float, unix_time: float, usage: DayUsage) -> None:
        """Go on with the day of an earlier process. A clock that has jumped back adds no more than a day to it."""
        if usage.ends_at > unix_time:
            self._daily_usage = {name: usage.used.get(name, 0.0) for name in self._daily_usage}
            self._day_ends_at = now + min(DAY_S, usage.ends_at - unix_time)

    def refusal(self, job: DesiredJob) -> str | None:
        return self.policy.refusal(self._node, job)

    def on_time(self, now: float, running: bool) -> None:
        """Count the hours up to `now`, and begin a new day if due. `running` says whether any worker is running."""
        if self._hours_counted_until is not None:
            self._daily_usage["hours"] += (now - self._hours_counted_until) / 3600
        self._hours_counted_until = now if running else None
        if self._day_ends_at is not None and now >= self._day_ends_at:
            self._daily_usage = dict.fromkeys(self._daily_usage, 0.0)
            self._day_ends_at = None
        if running and self._day_ends_at is None:
            self._day_ends_at = now + DAY_S

    def on_worker_state(self, state: WorkerState) -> None:
        worker = (state.job, state.incarnation)
        total_bytes = state.sent.payload + state.received.payload
        self._daily_usage["bytes"] += max(0, total_bytes - self._last_bytes_by_worker.pop(worker, 0))
        self._last_bytes_by_worker[worker] = total_bytes
        drop_oldest(self._last_bytes_by_worker, keep=MAX_TRACKED_WORKERS)

    def on_fetched(self, now: float, size_bytes: int) -> None:
        """Count downloaded bytes. Like a worker, a download begins a day."""
        self._daily_usage["bytes"] += size_bytes
        self._day_ends_at = self._day_ends_at or now + DAY_S

    def on_energy(self, joules: float) -> None:
        """Count the energy used while a worker runs. `joules` is the node's total since the agent started."""
        if self._last_joules is not None and self._hours_counted_until is not None:
            self._daily_usage["joules"] += max(0.0, joules - self._last_joules)
        self._last_joules = joules

    def daily_limit_refusal(self) -> str | None:
        """Return a message about the first daily limit that has been reached, or None if none has."""
        for name, used in self._daily_usage.items():
            limit = getattr(self.policy.day, name)
            if limit is not None and used >= limit * (1 - 1e-9):  # allow for rounding in the sums
                return (
                    f"this node has used its daily limit of {limit:g} {name} (policy.day in its agent's configuration)"
                )
        return None

    @property
    def resets_at(self) -> float:
        """The time at which the daily counts are reset."""
        return self._day_ends_at or 0.0

    def next_timer(self) -> float | None:
        """Return when the daily hours run out if the workers keep running, or None if that is not pending."""
        max_hours = self.policy.day.hours
        if max_hours is None or self._hours_counted_until is None or self.daily_limit_refusal():
            return None
        return self._hours_counted_until + 3600 * max(0.0, max_hours - self._daily_usage["hours"])


BACKOFF_S: Final = 1.0
BACKOFF_MAX_S: Final = 60.0
MAX_FAILURES_KEEPING_PRIORITY: Final = 3
"""After more consecutive failures than this, a job no longer holds its place against the jobs that are waiting."""
CONNECT_TIMEOUT_S: Final = 60.0
"""How long a worker may fail to reach the broker, while the daemon does reach it, before the worker is restarted."""
LATE_TIMER_GRACE_S: Final = 5.0
"""A timer that fires later than this shows that the daemon itself was paused. The worker then gets this long to report
again.
"""
MIN_STABLE_UPTIME_S: Final = 10.0
"""How long a serving worker must run before its backoff is reset. Loading its model is not enough."""
MAX_CRASHES_WITHOUT_PROGRESS: Final = 8
"""After this many consecutive crashes without progress, the node gives up on a job. The backoffs between them add up to
about two minutes.
"""
EXIT_CANNOT_START: Final = 127
"""The exit code of a worker that could not be started. The agent retries forever, because the fault lies with the
node's disk or software and not with the job.
"""
MAX_INCARNATION_JUMP: Final = 1 << 16
"""The bound of the random amount that is added to an incarnation that might not be stored.

A serving worker starts even if the disk is full or read-only. The jump keeps the first worker after a power cut from reusing its
number.
"""


class AgentLimits(Struct, frozen=True):
    """The part of the agent's configuration that its decisions depend on."""

    heartbeat_s: float = 5.0
    metered: bool = False
    """Whether the link is paid by the byte."""
    max_workers: int = 1
    memory_mb: int = 0
    drain_s: float = 20.0
    """How long the agent waits after SIGTERM for the coordinator to move its tasks."""
    stop_s: float = 10.0
    """How long a worker may take to exit before it is killed."""
    probe_bytes: int = 0
    """The size of the probe that the node sends to itself to measure its link. 0 turns probing off."""
    chunk_bytes: int = 0
    """The size of the workers' tensor chunks, which the broker must be able to deliver. 0 skips the check."""
    policy: Policy = Policy()
    sealed_only: bool = False
    """Whether the node requires end-to-end encryption: it has a certificate, and `insecure: true` is not set."""


class Supervisor:
    """Starts and stops workers until they match the desired jobs, within the node's limits.

    It holds one `SupervisedJob` for each job, in order of arrival. Events update these records, and `_reconcile` then
    emits the effects that are needed. A job is in one of these phases:

    - Queued. It waits for one of the `max_workers` places, for memory or for its files. A serving job never ends, so it
      takes no place and is limited by memory only.
    - Running. Its worker has been started, and its exit has not been reported.
    - Stopping. Its worker was asked to exit, and is killed after `stop_s`. This happens when the job is withdrawn or
      replaced, when the policy or a limit forbids it, and at shutdown.
    - Backing off. Its worker has failed, and is restarted after a delay that grows exponentially.
    - Refused. The policy, a limit or the worker's own checks rule the job out. It is tried again later.
    - Given up. Its workers have crashed `MAX_CRASHES_WITHOUT_PROGRESS` times in a row without reporting
      `made_progress`. It is reported as refused, and is not retried until the job changes or the agent restarts.

    Invariants:

    - A job never has two workers. A new one starts only after the old one has exited.
    - A worker's incarnation is on disk before it starts, so it still rises after a crash of the agent. For the
      exception on a full disk, see `MAX_INCARNATION_JUMP`.
    - No worker starts while the node is draining (handing over its work after SIGTERM) or shutting down.
    - `Exit` is emitted once, after the last worker has ended.
    """

    def __init__(
        self,
        limits: AgentLimits,
        incarnations: dict[str, int],
        rng: Random,
        effects: list[Effect],
        notify_changed: Callable[[float], None],
        node: str = "",
        submission_times: Mapping[str, float] = {},
    ) -> None:
        """Create a supervisor without jobs.

        Effects are appended to `effects`. `notify_changed` is called with the current time after each change that a
        heartbeat should report soon. `node` is the node's name in placements. See `JobFileCleanup` for `incarnations`
        and `submission_times`.
        """
        self.limits = limits
        self.incarnations = incarnations
        self._cleanup = JobFileCleanup(incarnations, submission_times, effects)
        self.jobs: dict[str, SupervisedJob] = {}
        """The jobs in order of arrival, which is also the order in which they may start."""
        self._node = node
        self.enforcer = PolicyEnforcer(node, limits.policy)
        self.file_cache: FileCache | None = None
        """The node's file cache. `AgentCore` sets it when a job first needs a file."""
        self.monthly_limit_refusal: str | None = None
        """The reason why only serving jobs may run, or None while the monthly traffic limit has not been reached."""
        self.disk_refusal: str | None = None
        """The reason why only serving jobs that have run here before may run, or None while the disk can be written."""
        self.draining = False
        self.shutting_down = False
        self.exited = False
        self._rng = rng
        self._effects = effects
        self._notify_changed = notify_changed
        self._drain_deadline: float | None = None
        self._final_states: list[WorkerState] = []
        """The last states of workers whose jobs were withdrawn. The next heartbeat carries their final counters."""

    # -- out ---------------------------------------------------------------------------------

    def next_timer(self, connected: bool) -> float | None:
        times = [self._drain_deadline, self.enforcer.next_timer()]
        if connected:
            times.append(self._cleanup.next_timer())
        for supervised in self.jobs.values():
            times.append(supervised.stop_deadline)
            if connected and supervised.connecting_since is not None:
                times.append(supervised.connecting_since + CONNECT_TIMEOUT_S)
            if not supervised.running and supervised.retry_at and not supervised.given_up and not self.draining:
                times.append(supervised.retry_at)
        return earliest(times)

    def take_worker_states(self, now: float) -> tuple[WorkerState, ...]:
        """Return one state per job for the heartbeat. The bytes and energy of past rounds are returned only once."""
        states = tuple(
            worker_state(supervised, now, self._missing_files(supervised)) for supervised in self.jobs.values()
        )
        for supervised in self.jobs.values():
            supervised.reported_bytes = supervised.downloaded_bytes
            if supervised.state is not None:
                # `usage` has a snapshot of the counters for each round. The newest is provisional, so it stays.
                supervised.state = replace(supervised.state, usage=supervised.state.usage.keep_newest(1))
        return states

    @property
    def training_worker_count(self) -> int:
        """The number of running workers that do not serve a model."""
        return sum(supervised.running and not supervised.is_serving_job for supervised in self.jobs.values())

    def first_job_needing(self, file: StoredFile) -> SupervisedJob | None:
        """Return the first job that needs this file."""
        for supervised in self.jobs.values():
            if supervised.desired is not None and file in supervised.desired.all_files:
                return supervised
        return None

    def take_final_states(self) -> tuple[WorkerState, ...]:
        """Return the last states of the workers whose jobs were withdrawn, and forget them."""
        final_states = tuple(state for state in self._final_states if state.job not in self.jobs)
        self._final_states.clear()
        return final_states

    # -- in ----------------------------------------------------------------------------------

    def on_desired(
        self,
        desired_jobs: dict[str, DesiredJob],
        now: float,
        retained_jobs: Collection[str] = (),
        removed: Mapping[str, float] = {},
    ) -> bool:
        """Apply a `Desired` message, and return whether any job has changed.

        `desired_jobs` are all jobs that should run here. `retained_jobs` are further jobs whose files must stay.
        `removed` maps the names of removed jobs to their submission times.
        """
        self._cleanup.on_desired(now, {*desired_jobs, *retained_jobs}, removed)
        return self.set_desired_jobs(desired_jobs, now)

    def set_desired_jobs(self, desired_jobs: dict[str, DesiredJob], now: float) -> bool:
        """Run exactly these jobs, and return whether any has changed.

        Unlike `on_desired`, this does not mark the checkpoints and logs of other jobs for deletion.
        """
        changed = False
        if self.file_cache is not None:
            allowed_jobs = (job for job in desired_jobs.values() if not self.enforcer.refusal(job))
            self.file_cache.on_desired(now, [with_needed_files(job, self._node) for job in allowed_jobs])
            desired_jobs = {name: self.file_cache.with_file_presence(job) for name, job in desired_jobs.items()}
        for name, supervised in self.jobs.items():
            if name not in desired_jobs and supervised.desired is not None:
                supervised.desired = None
                changed = True
        for name, job in desired_jobs.items():
            supervised = self.jobs.setdefault(name, SupervisedJob(name, None, idle_since=now))
            if supervised.desired == job:
                continue
            changed = True
            previous = supervised.desired
            submission = (job.spec, job.submitted_at)
            is_different_job = previous is not None and (previous.spec, previous.submitted_at) != submission
            # A new placement alone must not reset the backoff of a crash loop. Withdrawing a model version does,
            # because that version may have caused the crashes.
            resets_backoff = (
                previous is None or is_different_job or bool(model_versions(previous) - model_versions(job))
            )
            # `view` is the version number of the placement of the job's tasks on nodes. A running worker would ignore
            # a placement with a lower one than its own.
            has_older_view = (
                supervised.is_serving_job and previous is not None and job.placement.view < previous.placement.view
            )
            # The coordinator asks for a restart by setting `stale_incarnation`.
            needs_new_worker = is_different_job or has_older_view or supervised.incarnation <= job.stale_incarnation
            needs_new_worker |= previous is not None and may_share(previous) and not may_share(job)
            supervised.desired = job
            supervised.is_serving_job = job.deployment is not None
            if resets_backoff and not supervised.running:
                supervised.retry_at = 0.0  # it may start at once
                supervised.failures = supervised.crashes_without_progress = 0
                supervised.refused = supervised.given_up = False
            elif supervised.denied_by_policy and not supervised.running:  # its new placement may be allowed
                supervised.retry_at = 0.0
            if supervised.is_at_work:
                # A worker runs only one spec, peers reject an incarnation older than one that they know, and a job
                # that the policy forbids must never reach the worker.
                if needs_new_worker or self.enforcer.refusal(job):
                    self._stop_worker(supervised, now)
                else:
                    self._effects.append(AssignWorker(name, job))
        self._reconcile(now)
        return changed

    def suspend(self, now: float, *, month: str | None, disk: str | None) -> None:
        """Suspend training and downloads for these reasons, or resume them if both are None."""
        for supervised in self.jobs.values():
            if supervised.reason in (self.monthly_limit_refusal, self.disk_refusal):
                supervised.retry_at = 0.0
        self.monthly_limit_refusal, self.disk_refusal = month, disk
        if self.file_cache is not None:
            self.file_cache.set_suspension(now, disk or month)
        self._reconcile(now)

    def on_files_changed(self, now: float) -> None:
        """Update the jobs after a file has arrived, has failed to download or was found damaged."""
        for supervised in self.jobs.values():
            if self.file_cache is None or supervised.desired is None:
                continue
            job = self.file_cache.with_file_presence(supervised.desired)
            if job != supervised.desired:
                supervised.desired = job
                if supervised.is_at_work:
                    self._effects.append(AssignWorker(supervised.job, job))
        self._reconcile(now)
        self._notify_changed(now)

    def on_worker_state(self, job: str, state: WorkerState, urgent: bool, now: float, connected: bool = True) -> bool:
        """Record a worker's report. Return False, and ignore the report, if it is not from the job's current worker.

        `urgent` asks for a heartbeat soon. `connected` says whether the daemon itself can reach the broker.
        """
        supervised = self.jobs.get(job)
        if supervised is None or not supervised.running or state.incarnation != supervised.incarnation:
            return False
        previous_phase = supervised.state.phase if supervised.state is not None else ""
        if failed_versions(state) - failed_versions(supervised.state):
            self._recheck_files(supervised, now)
        if supervised.state is not None:
            # Keep the snapshots of `usage` (bytes and energy by round) that no heartbeat has carried yet.
            state = replace(state, usage=state.usage.merge_earlier(supervised.state.usage))
        supervised.state = state
        supervised.state_received_at = now
        self.enforcer.on_worker_state(state)
        supervised.refused = state.phase == "refused"
        if supervised.startup_s is None and state.phase in ("connecting", "ready"):
            supervised.startup_s = now - supervised.started_at
        if state.made_progress:
            supervised.crashes_without_progress = 0
            if not supervised.is_serving_job or now >= supervised.started_at + MIN_STABLE_UPTIME_S:
                supervised.failures = 0
        if state.phase != "connecting" or not connected:
            supervised.connecting_since = None
        elif supervised.connecting_since is None:
            supervised.connecting_since = now
        if urgent or state.phase != previous_phase:
            self._notify_changed(now)
        if self.enforcer.daily_limit_refusal():
            self._reconcile(now)
        return True

    def on_exited(self, job: str, incarnation: int, exit_code: int, now: float, hint: str = "") -> None:
        """Handle the exit of a worker.

        `exit_code` is its exit status, or the negated number of the signal that killed it. `hint` is a detail for the
        operator, such as the last line of its log or that it ran out of memory.
        """
        supervised = self.jobs.get(job)
        if supervised is None or not supervised.running or supervised.incarnation != incarnation:
            return
        stop_requested = supervised.stop_deadline is not None
        supervised.running = False
        supervised.stop_deadline = None
        supervised.idle_since = now
        supervised.connecting_since = None
        if supervised.desired is None:
            del self.jobs[job]
            if supervised.state is not None:
                final_state = replace(supervised.state, submitted_at=supervised.submitted_at)
                self._final_states.append(with_downloaded_bytes(final_state, supervised))
            self._effects.append(Log(f"worker ended job={job}"))
        elif stop_requested and not supervised.killed:  # the job was stopped, then wanted again
            supervised.retry_at = 0.0
            supervised.failures = supervised.crashes_without_progress = 0
        else:
            self._on_worker_failed(supervised, exit_code, hint, now)
        supervised.killed = False
        self._reconcile(now)
        self._notify_changed(now)

    def _on_worker_failed(self, supervised: SupervisedJob, exit_code: int, hint: str, now: float) -> None:
        """Schedule a restart, or give up on the job, after its worker has exited unasked or was killed by the agent."""
        self._recheck_files(supervised, now)
        supervised.failures += 1
        supervised.failed_to_start = exit_code == EXIT_CANNOT_START
        if not supervised.failed_to_start:
            supervised.crashes_without_progress += 1
        if supervised.refused and supervised.state is not None:
            supervised.reason = "; ".join(supervised.state.problems)
        elif not supervised.killed:
            supervised.reason = exit_reason(exit_code, hint)
        backoff_s = BACKOFF_MAX_S if supervised.refused else self._backoff_s(supervised.failures)
        supervised.retry_at = now + backoff_s
        text = f"worker gone job={supervised.job} reason={supervised.reason!r}"
        if supervised.crashes_without_progress >= MAX_CRASHES_WITHOUT_PROGRESS:
            supervised.given_up = supervised.refused = True
            supervised.state = None
            supervised.reason = (
                f"its worker ended {supervised.crashes_without_progress} times without progress, the last time: "
                f"{supervised.reason}; restart the agent to try again"
            )
            text += f" given up after {supervised.crashes_without_progress} ends"
        else:
            text += f" again_in_s={backoff_s:.1f}"
        self._effects.append(Log(text, warning=True))

    def on_memory(self, used_bytes: dict[str, int], now: float) -> None:
        """Kill the largest worker if the resident memory of all workers, given by job, exceeds the limit."""
        limit_bytes = self.limits.memory_mb * 1_000_000
        bytes_by_job = {job: size for job, size in used_bytes.items() if job in self.jobs and self.jobs[job].running}
        if not limit_bytes or sum(bytes_by_job.values()) <= limit_bytes:
            return
        if any(self.jobs[job].killed for job in bytes_by_job):  # its memory is about to be freed
            return
        job = max(bytes_by_job, key=lambda name: (bytes_by_job[name], name))
        self._kill_worker(
            self.jobs[job],
            f"used {bytes_by_job[job] // 1_000_000} MB, all workers may use {self.limits.memory_mb} MB (memory_mb); "
            "stopped",
            now,
        )

    def on_disconnected(self) -> None:
        """Stop the timeouts for connecting workers and unassigned jobs, which run only while connected."""
        self._cleanup.on_disconnected()
        for supervised in self.jobs.values():
            supervised.connecting_since = None

    def drain(self, now: float, has_connected: bool) -> None:
        """Wait up to `drain_s` for the coordinator to move the tasks, or shut down at once if waiting cannot help.

        `has_connected` says whether the node has ever been connected, so that the coordinator can know of it.
        """
        has_jobs = any(supervised.desired is not None for supervised in self.jobs.values())
        if has_connected and has_jobs and self.limits.drain_s > 0:
            self._drain_deadline = now + self.limits.drain_s
            self._effects.append(Log(f"draining jobs={len(self.jobs)} limit_s={self.limits.drain_s:g}"))
        else:
            self.shut_down(now, "nothing to move" if not has_jobs else "no time to move anything")

    def shut_down(self, now: float, reason: str) -> None:
        """Stop all workers, then exit."""
        if self.shutting_down:
            return
        self.shutting_down = True
        self._drain_deadline = None
        self._effects.append(Log(f"leaving: {reason}"))
        self._reconcile(now)

    def on_timer(self, now: float, connected: bool) -> None:
        if self._drain_deadline is not None and now >= self._drain_deadline:
            self.shut_down(now, f"not released within {self.limits.drain_s:g} s")
        for supervised in self.jobs.values():
            if supervised.stop_deadline is not None and now >= supervised.stop_deadline:
                supervised.stop_deadline = now + self.limits.stop_s
                self._effects += [
                    Log(f"worker does not exit job={supervised.job}; killing it", warning=True),
                    KillWorker(supervised.job),
                ]
            elif connected and (since := supervised.connecting_since) is not None and now >= since + CONNECT_TIMEOUT_S:
                if now > since + CONNECT_TIMEOUT_S + LATE_TIMER_GRACE_S:
                    # The daemon itself was paused, so newer reports from the worker may still be in its inbox.
                    supervised.connecting_since = now - CONNECT_TIMEOUT_S + LATE_TIMER_GRACE_S
                    continue
                supervised.connecting_since = None
                problem_suffix = f" ({'; '.join(supervised.problems)})" if supervised.problems else ""
                self._kill_worker(
                    supervised,
                    f"did not reach the broker within {CONNECT_TIMEOUT_S:.0f} s, "
                    f"although its agent did{problem_suffix}",
                    now,
                )
        self._reconcile(now)
        if connected:
            self._cleanup.delete_unassigned(now, self.jobs)

    # -- inside ------------------------------------------------------------------------------

    def _reconcile(self, now: float) -> None:
        """Stop the workers that must not run, and start those that can, in order of arrival."""
        for name, supervised in list(self.jobs.items()):
            if supervised.desired is None and not supervised.running:
                del self.jobs[name]
        running_jobs = [name for name, supervised in self.jobs.items() if supervised.running]
        self._cleanup.delete_removed(running_jobs)
        self.enforcer.on_time(now, bool(running_jobs))
        daily_refusal = self.enforcer.daily_limit_refusal()
        for supervised in self.jobs.values():
            unwanted = supervised.desired is None or self.shutting_down
            if supervised.is_at_work and (unwanted or daily_refusal or self._suspension_of(supervised)):
                self._stop_worker(supervised, now)
        if self.shutting_down:
            if not self.exited and not running_jobs:
                self.exited = True
                self._effects.append(Exit())
            return
        if self.draining:
            return
        for supervised in self.jobs.values():
            if supervised.running or supervised.desired is None or supervised.given_up or supervised.retry_at > now:
                continue
            if daily_refusal:
                if supervised.reason != daily_refusal:
                    self._notify_changed(now)
                # Refusing lets the coordinator move the tasks, and keeps a new job from waiting for a day.
                supervised.retry_at = self.enforcer.resets_at
                supervised.reason = daily_refusal
                supervised.refused = True
                supervised.state = None
                continue
            policy_refusal = self.enforcer.refusal(supervised.desired) or self._suspension_of(supervised)
            supervised.denied_by_policy = bool(policy_refusal)
            blocker, is_refusal = (policy_refusal, True) if policy_refusal else self._start_blocker(supervised, now)
            if blocker:
                if supervised.reason != blocker or supervised.refused != is_refusal:
                    supervised.reason = blocker
                    supervised.refused = is_refusal
                    supervised.state = None
                    self._notify_changed(now)
                # A job that only waits needs no timer, because it is tried again when another worker exits.
                supervised.retry_at = now + BACKOFF_MAX_S if is_refusal else 0.0
                continue
            self._start_worker(supervised, supervised.desired, now)

    def _suspension_of(self, supervised: SupervisedJob) -> str | None:
        if not supervised.is_serving_job:
            return self.disk_refusal or self.monthly_limit_refusal
        return None if supervised.desired and self._cleanup.has_started(supervised.desired) else self.disk_refusal

    def _start_blocker(self, supervised: SupervisedJob, now: float) -> tuple[str | None, bool]:
        """Return why the job cannot start now (None if it can), and whether that is a refusal rather than a wait."""
        others = [
            other
            for other in self.jobs.values()
            if other is not supervised and (other.running or self._keeps_priority(other, now))
        ]
        needed_mb = memory_need_mb([supervised])
        limit_mb = self.limits.memory_mb
        if limit_mb and needed_mb > limit_mb:
            reason = (
                f"needs {needed_mb} MB, "
                f"this node's workers may use {limit_mb} MB (memory_mb in the agent's configuration)"
            )
            return reason, True
        training_jobs = [other for other in others if not other.is_serving_job]
        if not supervised.is_serving_job and len(training_jobs) >= self.limits.max_workers:
            names = ", ".join(other.job for other in training_jobs)
            reason = f"waits for {names}: this node runs {self.limits.max_workers} worker(s) at a time (max_workers)"
            return reason, False
        # Memory estimates count only where a serving job shares the node, as `max_workers` does not limit those.
        use_estimates = bool(others) and any(job.is_serving_job for job in (supervised, *others))
        used_mb = memory_need_mb(others, use_estimates)
        needed_mb = memory_need_mb([supervised, *others], use_estimates) - used_mb
        if limit_mb and used_mb + needed_mb > limit_mb:
            free_mb = max(0, limit_mb - used_mb)
            return f"waits for memory: needs {needed_mb} MB, {free_mb} of {limit_mb} MB are free (memory_mb)", False
        if self.file_cache is None or supervised.desired is None:
            return None, False
        return self.file_cache.start_blocker(supervised.desired)

    def _missing_files(self, supervised: SupervisedJob) -> tuple[FileState, ...]:
        if self.file_cache is None or supervised.desired is None:
            return ()
        return self.file_cache.missing_files(supervised.desired.all_files)

    def _recheck_files(self, supervised: SupervisedJob, now: float) -> None:
        """Verify the job's files again, because a damaged file may have made its worker fail."""
        if self.file_cache is not None and supervised.desired is not None:
            self.file_cache.recheck(now, supervised.desired.all_files)

    def _keeps_priority(self, supervised: SupervisedJob, now: float) -> bool:
        """Return whether a job that is backing off after a crash still holds its place against the waiting jobs."""
        return (
            0 < supervised.failures <= MAX_FAILURES_KEEPING_PRIORITY
            and not supervised.refused
            and supervised.desired is not None
            and supervised.retry_at > now
        )

    def _start_worker(self, supervised: SupervisedJob, desired: DesiredJob, now: float) -> None:
        supervised.incarnation = (
            max(self.incarnations.get(supervised.job, 0), supervised.incarnation, desired.min_incarnation) + 1
        )
        jumps_incarnation = supervised.is_serving_job and (supervised.failed_to_start or bool(self.disk_refusal))
        supervised.failed_to_start = False
        if jumps_incarnation:
            supervised.incarnation += self._rng.randrange(MAX_INCARNATION_JUMP)
        supervised.submitted_at = desired.submitted_at
        # Each incarnation counts from 0, so only the bytes that were not reported yet carry over.
        supervised.downloaded_bytes -= supervised.reported_bytes
        supervised.reported_bytes = 0
        # This stores the incarnation. After a jump, the worker starts even if that write fails.
        self._cleanup.prepare_worker_start(desired, supervised.incarnation, required=not jumps_incarnation)
        self.enforcer.on_time(now, running=True)
        supervised.running = True
        supervised.started_at = now
        supervised.startup_s = None
        supervised.state = None
        supervised.reason = ""
        supervised.refused = supervised.killed = False
        supervised.retry_at = 0.0
        self._effects += [
            Log(f"worker starts job={supervised.job}"),
            StartWorker(supervised.job, supervised.incarnation, desired.torch_free, may_share(desired)),
            AssignWorker(supervised.job, desired),
        ]
        self._notify_changed(now)

    def _stop_worker(self, supervised: SupervisedJob, now: float) -> None:
        supervised.stop_deadline = now + self.limits.stop_s
        self._effects.append(StopWorker(supervised.job))

    def _kill_worker(self, supervised: SupervisedJob, reason: str, now: float) -> None:
        """Kill a worker now. Heartbeats report the reason, and the worker is restarted after a backoff."""
        supervised.killed = True
        supervised.reason = reason
        supervised.stop_deadline = supervised.stop_deadline or now + self.limits.stop_s
        self._effects += [
            Log(f"worker killed job={supervised.job} reason={reason!r}", warning=True),
            KillWorker(supervised.job),
        ]

    def _backoff_s(self, failures: int) -> float:
        """Return the delay before the next start: 1, 2, 4, … seconds with ±50 % jitter, kept between 1 and 60."""
        base_s = min(BACKOFF_MAX_S, BACKOFF_S * 2.0 ** min(failures - 1, 16))
        return min(BACKOFF_MAX_S, max(BACKOFF_S, base_s * self._rng.uniform(0.5, 1.5)))
