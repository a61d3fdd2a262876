"""Supervision of the workers of one node: starts, restarts and ends. Pure.

A job never has two workers: a new one is started only after the exit of the old one, with an incarnation that is on disk before the
start. Jobs wait in the order in which they came, for a free place and for memory; a worker that crashes is started again after a
growing pause, MOST_ENDS times at most unless one of them does lasting work (WorkerState.advanced); then the node refuses the job.
A job that serves never ends, so it takes no place: it shares the node by memory alone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from random import Random
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.daemon.effects import AssignWorker, Effect, Exit, KillWorker, Say, StartWorker, StopWorker
from fog_agent.daemon.heartbeat_timing import earliest
from fog_agent.daemon.job_cleanup import Remains
from fog_agent.daemon.supervised_job import Slot, exit_reason, failed_versions, memory_need_mb, versions_of, with_downloads, worker_state
from fog_agent.shared.policy import Policy, with_needed_files
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.serving.deployment import FileState, StoredFile

if TYPE_CHECKING:
    from fog_agent.daemon.file_cache import FileCache

DAY_S: Final = 86_400.0
MOST_WORKERS: Final = 1000
"""Workers whose last totals are remembered."""


class Warden:
    """Told of everything that counts, with the present time of one monotonic clock."""

    def __init__(self, node: str, policy: Policy) -> None:
        self._node, self._policy = node, policy
        self._used = {"bytes": 0.0, "joules": 0.0, "hours": 0.0}
        self._ends: float | None = None
        """End of the day that the first worker began."""
        self._since: float | None = None
        """Time up to which the hours are counted; None: no worker runs."""
        self._sent: dict[tuple[str, int], int] = {}
        self._joules: float | None = None

    def refusal(self, job: DesiredJob) -> str | None:
        return self._policy.refusal(self._node, job)

    def on_time(self, now: float, running: bool) -> None:
        """running: whether a worker has a process, from now on."""
        if self._since is not None:
            self._used["hours"] += (now - self._since) / 3600
        self._since = now if running else None
        if self._ends is not None and now >= self._ends:
            self._used, self._ends = dict.fromkeys(self._used, 0.0), None
        if running and self._ends is None:
            self._ends = now + DAY_S

    def on_worker(self, state: WorkerState) -> None:
        worker, total = (state.job, state.incarnation), state.sent.payload + state.received.payload
        self._used["bytes"] += max(0, total - self._sent.pop(worker, 0))
        self._sent[worker] = total
        if len(self._sent) > MOST_WORKERS:
            del self._sent[next(iter(self._sent))]

    def on_fetched(self, now: float, size_bytes: int) -> None:
        """Bytes of a job's file have come; they begin a day as a worker does."""
        self._used["bytes"] += size_bytes
        self._ends = self._ends or now + DAY_S

    def on_energy(self, joules: float) -> None:
        """joules: of the node since the agent began."""
        if self._joules is not None and self._since is not None:
            self._used["joules"] += max(0.0, joules - self._joules)
        self._joules = joules

    def spent(self) -> str | None:
        """The first limit of the day that is reached, for a person; None if none is."""
        for name, used in self._used.items():
            limit = getattr(self._policy.day, name)
            if limit is not None and used >= limit * (1 - 1e-9):
                return f"this node has used its daily limit of {limit:g} {name} (policy.day in its agent's configuration)"
        return None

    @property
    def renews_at(self) -> float:
        """When the next day begins."""
        return self._ends or 0.0

    def next_timer(self) -> float | None:
        """When the hours of the day are used up, if workers go on; None: never."""
        hours = self._policy.day.hours
        return None if hours is None or self._since is None or self.spent() else self._since + 3600 * max(0.0, hours - self._used["hours"])


BACKOFF_S: Final = 1.0
BACKOFF_MAX_S: Final = 60.0
PATIENCE: Final = 3
"""Failures in a row after which a waiting job may take the place."""
CONNECT_S: Final = 60.0
"""Seconds after which a worker is started anew that does not reach the broker, although this daemon does."""
LATE_S: Final = 5.0
"""Seconds by which a timer is late after a pause of this daemon, at least; the worker then has as long to report anew."""
STEADY_S: Final = 10.0
"""A worker that serves, and ends sooner after its start, is restarted ever later, although it has loaded its model."""
MOST_ENDS: Final = 8
"""Ends of a job's workers in a row, without lasting work, after which none is started any more: the pauses between them take two minutes."""
CANNOT_START: Final = 127
"""Exit code of a worker that could not be started. The agent tries that again without end: it lacks a disk or a program, not a better job."""
LEAP: Final = 1 << 16
"""A worker that serves starts even on a full disk. Its incarnation then leaps by a random number below this one, so that the first worker
after a power cut is not mistaken for it."""


class AgentLimits(Struct, frozen=True):
    """The part of the agent's configuration that its core uses."""

    heartbeat_s: float = 5.0
    metered: bool = False
    max_workers: int = 1
    memory_mb: int = 0
    drain_s: float = 20.0
    stop_s: float = 10.0
    probe_bytes: int = 0
    """Bytes that the node sends to itself to measure the link; 0 = never."""
    chunk_bytes: int = 0
    """Bytes of a worker's chunk, which the broker must pass on; 0 = any broker does."""
    policy: Policy = Policy()
    sealed_only: bool = False
    """The node has an identity, and its configuration does not say `insecure: true`."""


class Supervisor:
    """See the module text. changed: called with the present time after a change that the next heartbeat should report soon."""

    def __init__(
        self,
        limits: AgentLimits,
        incarnations: dict[str, int],
        random: Random,
        effects: list[Effect],
        changed: Callable[[float], None],
        node: str = "",
        submitted: Mapping[str, float] = {},
    ) -> None:
        """node: its name, by which the tables know it. incarnations, submitted: see Remains. effects: list to which effects are appended."""
        self.limits = limits
        self.incarnations = incarnations
        self._remains = Remains(incarnations, submitted, effects)
        self.slots: dict[str, Slot] = {}
        """Slots in the order in which the jobs came, which is the queue."""
        self._node = node
        self.warden = Warden(node, limits.policy)
        self.files: FileCache | None = None
        """Set by the core when a job first names a file."""
        self.month_refusal: str | None = None
        """Why only serving goes on; None while the month's bytes are not used up."""
        self.draining = False
        self.leaving = False
        self.exited = False
        self._random, self._effects, self._changed = random, effects, changed
        self._drain_by: float | None = None
        self._last_words: list[WorkerState] = []
        """Last states of workers that have ended in order; the next heartbeat carries their final counts."""

    # -- out ---------------------------------------------------------------------------------

    def next_timer(self, connected: bool) -> float | None:
        times = [self._drain_by, self.warden.next_timer()]
        if connected:
            times.append(self._remains.next_timer())
        for slot in self.slots.values():
            times.append(slot.stop_by)
            if connected and slot.connecting_since is not None:
                times.append(slot.connecting_since + CONNECT_S)
            if not slot.running and slot.retry_at and not slot.given_up and not self.draining:
                times.append(slot.retry_at)
        return earliest(times)

    def states(self, now: float) -> tuple[WorkerState, ...]:
        """One state per job, for the heartbeat; the marks of past rounds are returned once."""
        states = tuple(worker_state(slot, now, self._lacking(slot)) for slot in self.slots.values())
        for slot in self.slots.values():
            slot.reported_bytes = slot.downloaded_bytes
            if slot.state is not None:
                slot.state = replace(slot.state, usage=slot.state.usage.newest(1))
        return states

    @property
    def training(self) -> int:
        """Number of running workers that do not serve."""
        return sum(slot.running and not slot.serves for slot in self.slots.values())

    def owner(self, file: StoredFile) -> Slot | None:
        """Return the first job that needs this file."""
        return next((slot for slot in self.slots.values() if slot.desired is not None and file in slot.desired.all_files), None)

    def take_last_words(self) -> tuple[WorkerState, ...]:
        """Last states of workers that have ended in order, each returned once."""
        last = tuple(state for state in self._last_words if state.job not in self.slots)
        self._last_words.clear()
        return last

    # -- in ----------------------------------------------------------------------------------

    def on_desired(self, wanted: dict[str, DesiredJob], now: float, kept: Collection[str] = (), removed: Mapping[str, float] = {}) -> bool:
        """Take over all jobs that should run here; returns whether there is a change. kept: further jobs whose files stay. removed: as in Desired."""
        self._remains.on_desired(now, {*wanted, *kept}, removed)
        return self.run(wanted, now)

    def run(self, wanted: dict[str, DesiredJob], now: float) -> bool:
        """Run these jobs and no others; returns whether there is a change. Only a Desired decides which files go."""
        news = False
        if self.files is not None:
            self.files.on_desired(now, [with_needed_files(job, self._node) for job in wanted.values() if not self.warden.refusal(job)])
            wanted = {name: self.files.marked(job) for name, job in wanted.items()}
        for name, slot in self.slots.items():
            if name not in wanted and slot.desired is not None:
                slot.desired = None
                news = True
        for name, job in wanted.items():
            slot = self.slots.setdefault(name, Slot(name, None, since=now))
            if slot.desired == job:
                continue
            news = True
            other = slot.desired is not None and (slot.desired.spec, slot.desired.submitted_at) != (job.spec, job.submitted_at)
            # a new view alone must not undo the backoff of a crash loop; the withdrawal of a model's version may end the loop
            renewed = slot.desired is None or other or bool(versions_of(slot.desired) - versions_of(job))
            older = slot.serves and slot.desired is not None and job.placement.view < slot.desired.placement.view  # its worker would ignore it
            replaced = other or older or slot.incarnation <= job.stale
            slot.desired, slot.serves = job, job.deployment is not None
            if renewed and not slot.running:
                slot.retry_at, slot.failures, slot.refused, slot.ends, slot.given_up = 0.0, 0, False, 0, False
            elif slot.barred and not slot.running:  # perhaps the job is placed otherwise now
                slot.retry_at = 0.0
            if slot.running and slot.stop_by is None:
                # a worker serves one spec, peers refuse an incarnation older than one that they know, and policy comes before tables
                if replaced or self.warden.refusal(job):
                    slot.stop_by = now + self.limits.stop_s
                    self._effects.append(StopWorker(name))
                else:
                    self._effects.append(AssignWorker(name, job))
        self._reconcile(now)
        return news

    def on_month(self, refusal: str | None, now: float) -> None:
        """The month's bytes are used up, or with None a new month has begun."""
        for slot in self.slots.values():
            if self.month_refusal and slot.reason == self.month_refusal:
                slot.retry_at = 0.0
        self.month_refusal = refusal
        if self.files is not None:
            self.files.bar(now, refusal)
        self._reconcile(now)

    def on_files(self, now: float) -> None:
        """A file has come, has failed, or was found damaged."""
        for slot in self.slots.values():
            if self.files is not None and slot.desired is not None and (job := self.files.marked(slot.desired)) != slot.desired:
                slot.desired = job
                if slot.running and slot.stop_by is None:
                    self._effects.append(AssignWorker(slot.job, job))
        self._reconcile(now)
        self._changed(now)

    def on_state(self, job: str, state: WorkerState, urgent: bool, now: float, connected: bool = True) -> bool:
        """Take a worker's report; returns False for a worker that is no longer the job's. connected: this daemon reaches the broker."""
        slot = self.slots.get(job)
        if slot is None or not slot.running or state.incarnation != slot.incarnation:
            return False
        phase = slot.state.phase if slot.state is not None else ""
        if failed_versions(state) - failed_versions(slot.state):
            self._doubt_files(slot, now)
        slot.state = state if slot.state is None else replace(state, usage=state.usage.after(slot.state.usage))
        slot.state_at = now
        self.warden.on_worker(state)
        slot.refused = state.phase == "refused"
        if slot.start_s is None and state.phase in ("connecting", "ready"):
            slot.start_s = now - slot.started_at
        if state.advanced:
            slot.ends = 0
            if not slot.serves or now >= slot.started_at + STEADY_S:
                slot.failures = 0
        if state.phase != "connecting" or not connected:
            slot.connecting_since = None
        elif slot.connecting_since is None:
            slot.connecting_since = now
        if urgent or state.phase != phase:
            self._changed(now)
        if self.warden.spent():
            self._reconcile(now)
        return True

    def on_exited(self, job: str, incarnation: int, code: int, now: float, hint: str = "") -> None:
        """code: exit status, or minus the signal. hint: more, for a person (last line of the log, out of memory)."""
        slot = self.slots.get(job)
        if slot is None or not slot.running or slot.incarnation != incarnation:
            return
        asked = slot.stop_by is not None
        slot.running, slot.stop_by, slot.since, slot.connecting_since = False, None, now, None
        if slot.desired is None:
            del self.slots[job]
            if slot.state is not None:
                self._last_words.append(with_downloads(replace(slot.state, submitted_at=slot.submitted_at), slot))
            self._effects.append(Say(f"worker ended job={job}"))
        elif asked and not slot.killed:  # the job was stopped, then wanted again
            slot.retry_at = 0.0
            slot.failures = slot.ends = 0
        else:
            self._failed(slot, code, hint, now)
        slot.killed = False
        self._reconcile(now)
        self._changed(now)

    def _failed(self, slot: Slot, code: int, hint: str, now: float) -> None:
        """A worker has ended by itself, or was killed by this agent: plan the next start, or give the job up."""
        self._doubt_files(slot, now)
        slot.failures += 1
        slot.unstarted = code == CANNOT_START
        slot.ends += not slot.unstarted
        if slot.refused and slot.state is not None:
            slot.reason = "; ".join(slot.state.problems)
        elif not slot.killed:
            slot.reason = exit_reason(code, hint)
        wait = BACKOFF_MAX_S if slot.refused else self._backoff(slot.failures)
        slot.retry_at = now + wait
        text = f"worker gone job={slot.job} reason={slot.reason!r}"
        if slot.ends >= MOST_ENDS:
            slot.given_up = slot.refused = True
            slot.state = None
            slot.reason = f"its worker ended {slot.ends} times without progress, the last time: {slot.reason}; restart the agent to try again"
            text += f" given up after {slot.ends} ends"
        else:
            text += f" again_in_s={wait:.1f}"
        self._effects.append(Say(text, warning=True))

    def on_memory(self, used_bytes: dict[str, int], now: float) -> None:
        """Take the resident memory of the workers by job; beyond the limit the largest worker is killed."""
        limit = self.limits.memory_mb * 1_000_000
        running = {job: size for job, size in used_bytes.items() if job in self.slots and self.slots[job].running}
        if not limit or sum(running.values()) <= limit or any(self.slots[job].killed for job in running):
            return
        job = max(running, key=lambda name: (running[name], name))
        self._kill(self.slots[job], f"used {running[job] // 1_000_000} MB, all workers may use {self.limits.memory_mb} MB (memory_mb); stopped", now)

    def on_disconnected(self) -> None:
        """Forget the times of unwanted jobs and of workers without the broker, because time without it does not count."""
        self._remains.on_disconnected()
        for slot in self.slots.values():
            slot.connecting_since = None

    def drain(self, now: float, known: bool) -> None:
        """Start no more workers; leave when the coordinator has moved the tasks, or after drain_s. known: the coordinator knows this node."""
        wanted = any(slot.desired is not None for slot in self.slots.values())
        if known and wanted and self.limits.drain_s > 0:
            self._drain_by = now + self.limits.drain_s
            self._effects.append(Say(f"draining jobs={len(self.slots)} limit_s={self.limits.drain_s:g}"))
        else:
            self.leave(now, "nothing to move" if not wanted else "no time to move anything")

    def leave(self, now: float, why: str) -> None:
        """Stop all workers, then exit."""
        if self.leaving:
            return
        self.leaving, self._drain_by = True, None
        self._effects.append(Say(f"leaving: {why}"))
        self._reconcile(now)

    def on_timer(self, now: float, connected: bool) -> None:
        if self._drain_by is not None and now >= self._drain_by:
            self.leave(now, f"not released within {self.limits.drain_s:g} s")
        for slot in self.slots.values():
            if slot.stop_by is not None and now >= slot.stop_by:
                slot.stop_by = now + self.limits.stop_s
                self._effects += [Say(f"worker does not exit job={slot.job}; killing it", warning=True), KillWorker(slot.job)]
            elif connected and slot.connecting_since is not None and now >= slot.connecting_since + CONNECT_S:
                if now > slot.connecting_since + CONNECT_S + LATE_S:  # this daemon stood still: newer reports of the worker may wait
                    slot.connecting_since = now - CONNECT_S + LATE_S
                    continue
                slot.connecting_since = None
                last = f" ({'; '.join(slot.state.problems)})" if slot.state is not None and slot.state.problems else ""
                self._kill(slot, f"did not reach the broker within {CONNECT_S:.0f} s, although its agent did{last}", now)
        self._reconcile(now)
        if connected:
            self._remains.delete_unwanted(now, self.slots)

    # -- inside ------------------------------------------------------------------------------

    def _reconcile(self, now: float) -> None:
        for name in [name for name, slot in self.slots.items() if slot.desired is None and not slot.running]:
            del self.slots[name]
        self._remains.delete_removed([name for name, slot in self.slots.items() if slot.running])
        self.warden.on_time(now, any(slot.running for slot in self.slots.values()))
        spent = self.warden.spent()
        for slot in self.slots.values():
            if slot.running and slot.stop_by is None and (slot.desired is None or self.leaving or spent or self._over_month(slot)):
                slot.stop_by = now + self.limits.stop_s
                self._effects.append(StopWorker(slot.job))
        if self.leaving:
            if not self.exited and not any(slot.running for slot in self.slots.values()):
                self.exited = True
                self._effects.append(Exit())
            return
        if self.draining:
            return
        for slot in self.slots.values():
            if slot.running or slot.desired is None or slot.given_up or slot.retry_at > now:
                continue
            if spent:
                if slot.reason != spent:
                    self._changed(now)
                # refused, so that tasks that can move do so, and a job that has not begun does not wait for a day
                slot.retry_at, slot.reason, slot.refused, slot.state = self.warden.renews_at, spent, True, None
                continue
            forbidden = self.warden.refusal(slot.desired) or self._over_month(slot)
            slot.barred = bool(forbidden)
            blocked, final = (forbidden, True) if forbidden else self._blocked(slot, now)
            if blocked:
                if slot.reason != blocked or slot.refused != final:
                    slot.reason, slot.refused, slot.state = blocked, final, None
                    self._changed(now)
                slot.retry_at = now + BACKOFF_MAX_S if final else 0.0  # a job that waits is tried again when another worker ends
                continue
            self._start(slot, slot.desired, now)

    def _over_month(self, slot: Slot) -> str | None:
        return None if slot.serves else self.month_refusal

    def _blocked(self, slot: Slot, now: float) -> tuple[str | None, bool]:
        """(reason for which this job cannot start now, or None; True if waiting does not help)."""
        others = [other for other in self.slots.values() if other is not slot and (other.running or self._keeps_place(other, now))]
        need, limit = memory_need_mb(slot.desired), self.limits.memory_mb
        if limit and need > limit:
            return f"needs {need} MB, this node's workers may use {limit} MB (memory_mb in the agent's configuration)", True
        training = [other for other in others if not other.serves]
        if not slot.serves and len(training) >= self.limits.max_workers:
            names = ", ".join(other.job for other in training)
            return f"waits for {names}: this node runs {self.limits.max_workers} worker(s) at a time (max_workers)", False
        shared = bool(others) and any(each.serves for each in (slot, *others))
        need, used = memory_need_mb(slot.desired, shared), sum(memory_need_mb(other.desired, shared) for other in others)
        if limit and used + need > limit:
            return f"waits for memory: needs {need} MB, {max(0, limit - used)} of {limit} MB are free (memory_mb)", False
        return self.files.blocked(slot.desired) if self.files is not None and slot.desired is not None else (None, False)

    def _lacking(self, slot: Slot) -> tuple[FileState, ...]:
        return self.files.lacking(slot.desired.all_files) if self.files is not None and slot.desired is not None else ()

    def _doubt_files(self, slot: Slot, now: float) -> None:
        """A damaged file may be the reason for a worker's failure."""
        if self.files is not None and slot.desired is not None:
            self.files.doubt(now, slot.desired.all_files)

    def _keeps_place(self, slot: Slot, now: float) -> bool:
        """Whether a job whose worker has crashed keeps its place before the queue; after PATIENCE crashes it does not."""
        return 0 < slot.failures <= PATIENCE and not slot.refused and slot.desired is not None and slot.retry_at > now

    def _start(self, slot: Slot, desired: DesiredJob, now: float) -> None:
        slot.incarnation = max(self.incarnations.get(slot.job, 0), slot.incarnation, desired.floor) + 1
        leaps, slot.unstarted = slot.serves and slot.unstarted, False
        if leaps:
            slot.incarnation += self._random.randrange(LEAP)
        slot.submitted_at = desired.submitted_at
        slot.downloaded_bytes, slot.reported_bytes = slot.downloaded_bytes - slot.reported_bytes, 0  # each incarnation counts from 0
        self._remains.begin(desired, slot.incarnation, needed=not leaps)
        self.warden.on_time(now, running=True)
        slot.running, slot.started_at, slot.start_s, slot.state = True, now, None, None
        slot.reason, slot.refused, slot.killed, slot.retry_at = "", False, False, 0.0
        self._effects += [
            Say(f"worker starts job={slot.job}"),
            StartWorker(slot.job, slot.incarnation, desired.light),
            AssignWorker(slot.job, desired),
        ]
        self._changed(now)

    def _kill(self, slot: Slot, why: str, now: float) -> None:
        """End a worker at once for a reason that the next heartbeats tell; it is started again after a pause."""
        slot.killed, slot.reason = True, why
        slot.stop_by = slot.stop_by or now + self.limits.stop_s
        self._effects += [Say(f"worker killed job={slot.job} reason={why!r}", warning=True), KillWorker(slot.job)]

    def _backoff(self, failures: int) -> float:
        """Seconds until the next start: 1, 2, 4 … 60, each ±50 % within 1 to 60."""
        grown = min(BACKOFF_MAX_S, BACKOFF_S * 2.0 ** min(failures - 1, 16))
        return min(BACKOFF_MAX_S, max(BACKOFF_S, grown * self._random.uniform(0.5, 1.5)))
