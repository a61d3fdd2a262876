"""Attributes the energy that a node used between two heartbeats to the jobs with a worker there. It does no I/O.

Every joule has a source, which says how it was obtained ("measured" by a sensor, "fitted" if a linear fit corrects the
sensor, or "modelled"), and a use (what it was spent on). Energy for computing is divided among the jobs by their
workers' CPU seconds, and energy for sending and receiving by their bytes. Idle energy and energy of unknown use are
divided equally. Within a worker, energy for computing is divided among its roles (such as `server` and `trainer`) by
their computing time, and the rest equally.

Work before a worker's first task, and idle energy before the job runs, get the use PREPARE_USE. Idle energy from before
the job was placed on nodes or after it ended belongs to no job. A reading is a snapshot of the cumulative counters of a
node and a worker. Those of the worker restart from zero when its incarnation changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import fsum, inf
from typing import Final

from msgspec.structs import replace

from fog_common.telemetry.metrics import (
    ENERGY_SOURCES,
    ENERGY_USES,
    PREPARE_USE,
    TRAINING_USES,
    UNKNOWN_USE,
    joules_counter,
)
from fog_common.wire.api.states import PREPARING, RUNNING
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import Heartbeat, WorkerState
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.state.counters import EnergyReading
from fog_coordinator.state.jobs.job import Job

NO_ROLE: Final = "none"
"""The role to which a worker is charged if it only holds checkpoint replicas."""
MAX_PLAUSIBLE_W: Final = 20_000.0
_USE_OF_COUNTER: Final = {
    source: {joules_counter(source, use): use for use in (*ENERGY_USES, UNKNOWN_USE)} for source in ENERGY_SOURCES
}
"""For each source, the use that each of its heartbeat counters stands for."""
_WORK_INDEX: Final = {"compute": 0, "send": 1, "receive": 2}
"""For each use, the index of the value in `EnergyReading.work` by which its energy is divided."""


def share_energy(
    heartbeat_at: float,
    jobs: list[Job],
    heartbeat: Heartbeat,
    last_reading: EnergyReading | None = None,
    seconds: float = inf,
) -> EnergyReading:
    """Charge the jobs for the energy that a node has used since its last heartbeat.

    Args:
        jobs: The jobs with a worker on the node.
        last_reading: What this function returned for the last heartbeat. A job that is new on the node is charged from
            that reading on, or from now on if there is none.
        seconds: An upper bound on the time since the last heartbeat. Growth that implies more than MAX_PLAUSIBLE_W is
            ignored.

    Returns:
        The node's reading at this heartbeat.
    """
    node_reading = _node_reading(heartbeat_at, heartbeat)
    if not jobs:
        return node_reading
    workers = {worker.job: worker for worker in heartbeat.workers}
    old_readings = {job.id: job.energy_readings.get(heartbeat.node) for job in jobs}
    new_readings = {job.id: _with_worker(node_reading, workers[job.id]) for job in jobs}
    work_shares: dict[str, dict[str, float]] = {}
    if len(jobs) > 1:
        work_shares = _work_shares({job.id: _work_between(old_readings[job.id], new_readings[job.id]) for job in jobs})
    for job in jobs:
        before, current = old_readings[job.id], new_readings[job.id]
        job.energy_readings[heartbeat.node] = current
        before = before or last_reading
        if before is None or not before.joules:
            continue
        job_shares = work_shares.get(job.id, {})
        roles = sorted({assignment.role for assignment in job.assignment_index.on_node(heartbeat.node)}) or [NO_ROLE]
        compute_shares = even_shares = dict.fromkeys(roles, 1 / len(roles))
        if len(roles) > 1:
            role_seconds = _growth(before.role_seconds, current.role_seconds, _is_same_worker(before, current))
            placed_role_seconds = {role: role_s for role, role_s in role_seconds.items() if role in roles}
            compute_shares = _normalise(placed_role_seconds) or even_shares
        for source, growth in _growth(before.joules, current.joules, before.process == current.process).items():
            if growth > MAX_PLAUSIBLE_W * (seconds + 1.0):  # one second of slack
                continue  # implausible, so it is treated as unknown
            joules_by_use = {
                use: growth * ratio * job_shares.get(use, 1 / len(jobs))
                for use, ratio in _shares_by_use(source, before, current).items()
            }
            joules_by_use = _split_off_preparation(job, joules_by_use, before, current)
            total_j = fsum(joules_by_use.values())
            job.energy_j[source] = job.energy_j.get(source, 0.0) + total_j
            job.node_joules[heartbeat.node] = job.node_joules.get(heartbeat.node, 0.0) + total_j
            for use, use_j in joules_by_use.items():
                role_shares = compute_shares if use == "compute" else even_shares
                for role, share in role_shares.items():
                    key = f"{role}/{source}/{use}"
                    job.energy_breakdown[key] = job.energy_breakdown.get(key, 0.0) + use_j * share
    return node_reading


def forget_readings(jobs: Iterable[Job], heartbeat: Heartbeat) -> None:
    """Drop the node's reading from jobs without a worker there, so that they are not charged for the gap."""
    jobs_with_worker = {worker.job for worker in heartbeat.workers}
    for job in jobs:
        if job.energy_readings and job.id not in jobs_with_worker:
            job.energy_readings.pop(heartbeat.node, None)


def _work_shares(work: Mapping[str, tuple[float, ...]]) -> dict[str, dict[str, float]]:
    """Return each job's share of the node's work, by use. Uses without any work are left out."""
    total = [sum(kind) for kind in zip(*work.values(), strict=True)]
    return {
        job: {use: job_work[index] / total[index] for use, index in _WORK_INDEX.items() if total[index] > 0}
        for job, job_work in work.items()
    }


def _node_reading(heartbeat_at: float, heartbeat: Heartbeat) -> EnergyReading:
    return EnergyReading(
        process=heartbeat.nonce,  # identifies the process of the node's agent
        joules={
            source: value
            for source, value in heartbeat.energy_j.items()
            if source in ENERGY_SOURCES and 0 <= value < inf
        },
        joules_by_use={
            name: value for name, value in heartbeat.counters.items() if name.startswith("joules/") and 0 <= value < inf
        },
        incarnation=0,
        work=(0.0, 0.0, 0.0),
        role_seconds={},
        taken_at=heartbeat_at,
    )


def _with_worker(node_reading: EnergyReading, worker: WorkerState) -> EnergyReading:
    return replace(
        node_reading,
        incarnation=worker.incarnation,
        work=(worker.counters.get("cpu_seconds", 0.0), _total_bytes(worker.sent), _total_bytes(worker.received)),
        role_seconds={
            name[len("role_") : -len("_seconds")]: value
            for name, value in worker.counters.items()
            if name.startswith("role_")
        },
        modelled_joules=(worker.usage.preparing_j, worker.usage.training_j),
    )


def _split_off_preparation(
    job: Job, joules_by_use: dict[str, float], old: EnergyReading, new: EnergyReading
) -> dict[str, float]:
    """Return the job's joules between two readings by use, with the part spent on preparation moved to PREPARE_USE."""
    old_preparing_j, old_training_j = old.modelled_joules if _is_same_worker(old, new) else (0.0, 0.0)
    new_preparing_j, new_training_j = new.modelled_joules
    ran_throughout = job.state == RUNNING and max(job.since, job.submitted_at) <= old.taken_at
    if ran_throughout and new_preparing_j <= old_preparing_j:
        return joules_by_use
    preparing_j = max(0.0, new_preparing_j - old_preparing_j)
    training_j = max(0.0, new_training_j - old_training_j)
    preparing_fraction, running_fraction = _phase_fractions(job, old.taken_at, new.taken_at)
    # The energy of work (TRAINING_USES) is split as the worker's energy model says, and the rest by time.
    if preparing_j + training_j:
        preparing_work_fraction = preparing_j / (preparing_j + training_j)
    else:
        preparing_work_fraction = 1.0 if job.state == PREPARING else 0.0
    to_deduct_j = preparing_work_fraction * fsum(joules_by_use.get(use, 0.0) for use in TRAINING_USES)
    charged = {use: use_j * running_fraction for use, use_j in joules_by_use.items() if use not in TRAINING_USES}
    if prepared_j := to_deduct_j + preparing_fraction * fsum(joules_by_use[use] for use in charged):
        charged[PREPARE_USE] = prepared_j
    # Take the preparation out of the training uses in their order. It is mostly computing, which comes first.
    for use in TRAINING_USES:
        if use in joules_by_use:
            charged[use] = max(0.0, joules_by_use[use] - to_deduct_j)
            to_deduct_j = max(0.0, to_deduct_j - joules_by_use[use])
    return charged


def _phase_fractions(job: Job, start: float, end: float) -> tuple[float, float]:
    """Return the fractions of the interval in which the job was preparing and in which it was running.

    `job.since` is the time at which the job entered its current state.
    """

    def fraction_after(moment: float) -> float:
        if moment <= start:
            return 1.0
        if moment >= end:
            return 0.0
        return (end - moment) / (end - start)

    if job.state == PREPARING:
        return fraction_after(job.since), 0.0
    if job.state == RUNNING:
        preparing_fraction = fraction_after(job.submitted_at) - fraction_after(max(job.since, job.submitted_at))
        return preparing_fraction, fraction_after(job.since)
    return 0.0, 1.0 - fraction_after(job.since)


def _total_bytes(traffic: BytesByPlane) -> float:
    """Return the bytes of all kinds of traffic, including control messages."""
    return float(min(traffic.payload_and_control_bytes, MAX_SAFE_INTEGER))


def _is_same_worker(old: EnergyReading, new: EnergyReading) -> bool:
    return old.incarnation == new.incarnation


def _work_between(old: EnergyReading | None, new: EnergyReading) -> tuple[float, ...]:
    if old is None or not _is_same_worker(old, new):
        return new.work
    return tuple(max(0.0, after - before) for before, after in zip(old.work, new.work, strict=True))


def _growth(old: Mapping[str, float], new: Mapping[str, float], is_same_process: bool) -> dict[str, float]:
    """Return how much each counter has grown. A counter that fell, or is from another process, has restarted at 0."""
    return {
        name: value - old.get(name, 0.0) if is_same_process and value >= old.get(name, 0.0) else value
        for name, value in new.items()
    }


def _shares_by_use(source: str, old: EnergyReading, new: EnergyReading) -> dict[str, float]:
    """Return each use's fraction of this source's energy. If the agent reports no uses, all of it is UNKNOWN_USE."""
    growth = _growth(old.joules_by_use, new.joules_by_use, old.process == new.process)
    growth_by_use = {use: growth[name] for name, use in _USE_OF_COUNTER[source].items() if name in growth}
    return _normalise(growth_by_use) or {UNKNOWN_USE: 1.0}


def _normalise(parts: Mapping[str, float]) -> dict[str, float]:
    total = sum(parts.values())
    return {name: value / total for name, value in parts.items() if value > 0} if total > 0 else {}
