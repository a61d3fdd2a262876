"""Which node keeps the replica of each task's checkpoints. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import cache

from fog_coordinator.placement.disk_space import holder_rank
from fog_coordinator.placement.eligible import keeps_copies
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import worker_of
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.timeouts import Rules


def choose_buddies(now: float, job: Job, registry: Registry, rules: Rules) -> None:
    """Bring `job.buddies` up to date. They stay as they are while no task runs."""

    def runs(seat: Seat) -> bool:
        return seat.incarnation > 0 and (seat.gone_since is None or now - seat.gone_since < rules.move_after_s)

    def usable(name: str) -> bool:
        return any(name in near or runs(seat) for seat in job.seating.on(name))

    def rate(name: str) -> float:
        return (node.profile.bandwidth_bytes_s if (node := registry.get(name)) else None) or 0.0

    near = {name for name in job.buddies.values() if (node := registry.get(name)) and now - node.since < rules.move_after_s}
    if any(map(runs, job.seats)):
        job.buddies = buddies(
            job,
            usable,
            lambda name, role: keeps_copies(registry.get(name), role, job),
            _refusers(job, registry),
            rate,
            lambda name: holder_rank(registry.get(name), job),
        )


def buddies(
    job: Job,
    usable: Callable[[str], bool],
    may_keep: Callable[[str, str], bool] = lambda node, role: True,
    refusers: Mapping[str, Collection[str]] = {},
    rate: Callable[[str], float] = lambda node: 0.0,
    disk_rank: Callable[[str], int] = lambda node: 0,
) -> dict[str, str]:
    """For each stateful task another node of the job that keeps a copy of its Saves; a known buddy stays while it is usable.

    usable: whether a node of the job runs a live task of it. may_keep: (node, role of the task) -> whether it may have the copy. refusers: task ->
    nodes that kept none, which come last. Then same site first, then by `disk_rank`, the same tier, and the fewest copies; for the root
    `disk_rank` comes before the site. In a job that compresses, a copy is much larger than an update, so that nodes with less than a
    tenth of the best `rate` come behind the others.
    """
    chosen: dict[str, str] = {}
    load: dict[str, int] = {}

    @cache
    def keepers(role: str) -> dict[str, list[Seat]]:
        """Site -> one seat of each node there that may keep a copy."""
        sites: dict[str, list[Seat]] = {}
        for name, seat in {seat.node: seat for seat in job.seats}.items():
            if usable(name) and may_keep(name, role):
                sites.setdefault(seat.site, []).append(seat)
        return sites

    for seat in job.seating.stateful:
        buddy, bad = job.buddies.get(seat.task, ""), refusers.get(seat.task, ())
        if buddy in ("", seat.node, *bad) or not (usable(buddy) and may_keep(buddy, seat.role)):
            sites = keepers(seat.role)
            others = [other for other in sites.get(seat.site, ()) if other.node != seat.node and other.node not in bad]
            if seat.task == job.root and all(disk_rank(other.node) for other in others):
                others = []  # the largest writer is worth a way to another site
            others = others or [other for site in sites.values() for other in site if other.node != seat.node]
            if not others:
                continue
            least = max(rate(other.node) for other in others) / 10 if job.spec.get("compression") else 0.0
            *_, buddy = min(
                (
                    other.node in bad,
                    other.node != buddy,
                    rate(other.node) < least,
                    disk_rank(other.node),
                    other.site != seat.site,
                    other.tier != seat.tier,
                    load.get(other.node, 0),
                    other.node,
                )
                for other in others
            )
        chosen[seat.task] = buddy
        load[buddy] = load.get(buddy, 0) + 1
    return chosen


def _refusers(job: Job, registry: Registry) -> dict[str, tuple[str, ...]]:
    """Task -> nodes that kept no copies of its Saves, as the node of the task says."""
    workers = {seat.task: worker_of(job, registry.get(seat.node)) for seat in job.seating.stateful}
    return {
        state.task: state.refusers for task, worker in workers.items() if worker for state in worker.tasks if state.task == task and state.refusers
    }
