"""Division of a node's joules between two heartbeats among the jobs that have a worker there. Pure.

Joules of computing are divided by the CPU seconds of the workers, those of sending and receiving by their bytes, idle ones and those of
unknown use equally. Within a worker, joules of computing are divided by the computing time of each role, the rest equally among its
roles. Every joule keeps its source.

Work before a worker's first task, and power at rest before the job runs, have the use PREPARE. Power at rest before the job was placed and
after its end belongs to no job.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import fsum, inf
from typing import Final

from msgspec.structs import replace

from fog_common.telemetry.metrics import PREPARE, SOURCES, TRAINING, UNDIVIDED, USES, joules
from fog_common.wire.api.states import PREPARING, RUNNING
from fog_common.wire.byte_counters import Planes
from fog_common.wire.control.messages import Heartbeat, WorkerState
from fog_common.wire.types import LARGEST
from fog_coordinator.state.counters import Reading
from fog_coordinator.state.jobs.job import Job

NO_ROLE: Final = "none"
"""Role of a worker that only keeps copies."""
MOST_W: Final = 20_000.0
_COUNTERS: Final = {source: {joules(source, use): use for use in (*USES, UNDIVIDED)} for source in SOURCES}
_WORK: Final = {"compute": 0, "send": 1, "receive": 2}
"""Use -> index of the number in Reading.work by which it is divided."""


def share_energy(at: float, jobs: list[Job], beat: Heartbeat, last: Reading | None = None, seconds: float = inf) -> Reading:
    """Charge jobs for the joules since the last heartbeat, and return the node's reading at this one.

    at: its time. jobs: those with a worker on the node; a job whose worker is new there pays from the last heartbeat on. last: the reading
    returned for the last heartbeat; without one a new job pays from now on. seconds: since then, at most; no machine uses more than MOST_W.
    """
    of_node = _node_reading(at, beat)
    if not jobs:
        return of_node
    workers = {worker.job: worker for worker in beat.workers}
    old = {job.id: job.readings.get(beat.node) for job in jobs}
    new = {job.id: _with_worker(of_node, workers[job.id]) for job in jobs}
    parts = _parts({job.id: _worked(old[job.id], new[job.id]) for job in jobs}) if len(jobs) > 1 else {}
    for job in jobs:
        before, now = old[job.id], new[job.id]
        job.readings[beat.node] = now
        before = before or last
        if before is None or not before.joules:
            continue
        part = parts.get(job.id, {})
        roles = sorted({seat.role for seat in job.seating.on(beat.node)}) or [NO_ROLE]
        computed = evenly = dict.fromkeys(roles, 1 / len(roles))
        if len(roles) > 1:
            spent = _grown(before.roles, now.roles, _same_worker(before, now))
            computed = _normed({role: seconds for role, seconds in spent.items() if role in roles}) or evenly
        for source, grew in _grown(before.joules, now.joules, before.process == now.process).items():
            if grew > MOST_W * (seconds + 1.0):
                continue  # not true: as unknown
            used = {use: grew * ratio * part.get(use, 1 / len(jobs)) for use, ratio in _by_use(source, before, now).items()}
            used = _by_phase(job, used, before, now)
            whole = fsum(used.values())
            job.energy_j[source] = job.energy_j.get(source, 0.0) + whole
            job.node_joules[beat.node] = job.node_joules.get(beat.node, 0.0) + whole
            for use, mine in used.items():
                for role, share in (computed if use == "compute" else evenly).items():
                    key = f"{role}/{source}/{use}"
                    job.energy_by[key] = job.energy_by.get(key, 0.0) + mine * share
    return of_node


def forget_readings(jobs: Iterable[Job], beat: Heartbeat) -> None:
    """Forget the readings of jobs without a worker on the node, which do not pay until they have one again."""
    working = {worker.job for worker in beat.workers}
    for job in jobs:
        if job.readings and job.id not in working:
            job.readings.pop(beat.node, None)


def _parts(work: Mapping[str, tuple[float, ...]]) -> dict[str, dict[str, float]]:
    """Job -> use -> its part of the node's work of this kind, if there was any."""
    total = [sum(kind) for kind in zip(*work.values(), strict=True)]
    return {job: {use: own[index] / total[index] for use, index in _WORK.items() if total[index] > 0} for job, own in work.items()}


def _node_reading(at: float, beat: Heartbeat) -> Reading:
    return Reading(
        process=beat.nonce,
        joules={source: value for source, value in beat.energy_j.items() if source in SOURCES and 0 <= value < inf},
        uses={name: value for name, value in beat.counters.items() if name.startswith("joules/") and 0 <= value < inf},
        incarnation=0,
        work=(0.0, 0.0, 0.0),
        roles={},
        at=at,
    )


def _with_worker(of_node: Reading, worker: WorkerState) -> Reading:
    return replace(
        of_node,
        incarnation=worker.incarnation,
        work=(worker.counters.get("cpu_seconds", 0.0), _bytes(worker.sent), _bytes(worker.received)),
        roles={name[len("role_") : -len("_seconds")]: value for name, value in worker.counters.items() if name.startswith("role_")},
        modelled=(worker.usage.preparing_j, worker.usage.training_j),
    )


def _by_phase(job: Job, used: dict[str, float], old: Reading, new: Reading) -> dict[str, float]:
    """The job's joules between two readings by use, with those of preparing set apart."""
    before = old.modelled if _same_worker(old, new) else (0.0, 0.0)
    if job.state == RUNNING and max(job.since, job.submitted_at) <= old.at and new.modelled[0] <= before[0]:
        return used
    preparing, training = (max(0.0, after - earlier) for earlier, after in zip(before, new.modelled, strict=True))
    waited, ran = _times(job, old.at, new.at)
    ratio = preparing / (preparing + training) if preparing + training else float(job.state == PREPARING)
    left_j = ratio * fsum(used.get(use, 0.0) for use in TRAINING)
    parts = {use: part * ran for use, part in used.items() if use not in TRAINING}
    if prepared_j := left_j + waited * fsum(used[use] for use in parts):
        parts[PREPARE] = prepared_j
    for use in (use for use in TRAINING if use in used):  # preparing is mostly computing, which comes first
        parts[use], left_j = max(0.0, used[use] - left_j), max(0.0, left_j - used[use])
    return parts


def _times(job: Job, start: float, end: float) -> tuple[float, float]:
    """Parts of a time in which the job was being prepared, and in which it ran; 0 to 1."""

    def after(moment: float) -> float:
        return 1.0 if moment <= start else 0.0 if moment >= end else (end - moment) / (end - start)

    if job.state == PREPARING:
        return after(job.since), 0.0
    if job.state == RUNNING:
        return after(job.submitted_at) - after(max(job.since, job.submitted_at)), after(job.since)
    return 0.0, 1.0 - after(job.since)


def _bytes(planes: Planes) -> float:
    return float(min(planes.with_control, LARGEST))


def _same_worker(old: Reading, new: Reading) -> bool:
    return old.incarnation == new.incarnation


def _worked(old: Reading | None, new: Reading) -> tuple[float, ...]:
    if old is None or not _same_worker(old, new):
        return new.work
    return tuple(max(0.0, after - before) for before, after in zip(old.work, new.work, strict=True))


def _grown(old: Mapping[str, float], new: Mapping[str, float], same: bool) -> dict[str, float]:
    """Growth of sums. same: both are of one process; a sum that fell, or of another process, began at 0."""
    return {name: value - old.get(name, 0.0) if same and value >= old.get(name, 0.0) else value for name, value in new.items()}


def _by_use(source: str, old: Reading, new: Reading) -> dict[str, float]:
    """Use -> its part of the joules of this source, 0 to 1; undivided if the agent reports no uses."""
    grew = _grown(old.uses, new.uses, old.process == new.process)
    return _normed({use: grew[name] for name, use in _COUNTERS[source].items() if name in grew}) or {UNDIVIDED: 1.0}


def _normed(parts: Mapping[str, float]) -> dict[str, float]:
    total = sum(parts.values())
    return {name: value / total for name, value in parts.items() if value > 0} if total > 0 else {}
