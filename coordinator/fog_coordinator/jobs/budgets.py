"""Enforces a job's budgets of time, bytes, CPU and energy, which apply to the whole job or to each of its nodes.

The coordinator checks them against the usage that the nodes report. A running job warns at 80 % of a budget and stops
at 100 %. If one node's reports alone exhaust a budget, that node is removed instead, and its usage no longer counts.
This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from statistics import median
from typing import Final

from msgspec import Struct

from fog_common.wire.api.jobs import BudgetUse
from fog_common.wire.api.states import RUNNING
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.api_views import view_of
from fog_coordinator.state.counters import WorkerCounters
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.job.sections import Budgets

WARNING_RATIO: Final = 0.8
NO_BUDGETS: Final = Budgets()
OUTLIER_FACTOR: Final = 10.0
"""A node with data that reports more than this multiple of the others' median cannot stop the job by itself."""
_UNITS: Final = {"time": "s", "bytes": "B", "joules": "J", "node_cpu": "s", "node_bytes": "B", "node_joules": "J"}


class BudgetUsage(Struct, frozen=True):
    """How much of one budget a job, or one of its nodes, has used.

    `used` is None while it is unknown, for example if no node of the job measures its energy.
    """

    budget: str
    used: float | None
    limit: float
    node: str = ""
    """The node, if the budget applies to each node separately."""

    @property
    def ratio(self) -> float:
        return 0.0 if self.used is None else self.used / self.limit

    @property
    def text(self) -> str:
        """The usage in words, such as '80 of 100 J of its joules budget (pi-3)'."""
        unit = _UNITS[self.budget]
        used = "an unknown part" if self.used is None else f"{self.used:,.0f}"
        node_suffix = f" ({self.node})" if self.node else ""
        return f"{used} of {self.limit:,.0f} {unit} of its {self.budget} budget{node_suffix}"

    @property
    def name(self) -> str:
        """The name of the budget and its node. The job warns once for each name."""
        return f"{self.budget}/{self.node}" if self.node else self.budget

    def to_api(self) -> BudgetUse:
        return view_of(self, BudgetUse, ratio=None if self.used is None else self.ratio)


def enforce_budgets(now: float, entry: JobEntry, fleet_state: FleetState, *reporters: str) -> None:
    """Warn when `WARNING_RATIO` of a budget is used, and stop the job with its current model when all of it is.

    `reporters` are the nodes that have just reported new usage. Only their per-node budgets are checked.
    """
    job = entry.job
    if job.state != RUNNING or job.stop_reason or entry.file.budgets == NO_BUDGETS:
        return
    for usage in nearly_spent_budgets(job, entry.file.budgets, entry.worker_counters, now, reporters):
        if usage.ratio >= 1.0 and (node := find_overspending_node(job, usage)):
            job.overspending_node = node
            fleet_state.log(
                now,
                job,
                f"{node} is removed from the job, which continues: "
                f"according to this node's reports alone, the job used {usage.text}",
            )
            fleet_state.write_job(job)
            fleet_state.schedule_reconcile(now, job)  # updates which nodes run the job's tasks
            return
        if usage.ratio >= 1.0:
            fleet_state.stop_job(now, job, f"stopped, it used {usage.text}")
            return
        if usage.name not in job.warned:
            job.warned.add(usage.name)
            fleet_state.log(now, job, f"warning: it used {usage.text}; at 100 % it stops")
            fleet_state.write_job_soon(now, job)


def budget_usages(job: Job, budgets: Budgets, worker_counters: WorkerCounters, now: float) -> list[BudgetUsage]:
    """Return the usage of all of the job's budgets. For a per-node budget, the node with the highest usage is given."""
    usages = _job_usages(job, budgets, now)
    nodes = {*worker_counters.nodes(), *job.traffic.by_node, *job.node_joules}
    for budget, limit, by_node in _node_usages(job, budgets, worker_counters, nodes):
        node = max(by_node, key=lambda name: (by_node[name], name), default="")
        usages.append(BudgetUsage(budget, by_node.get(node), limit, node))
    return usages


def _job_usages(job: Job, budgets: Budgets, now: float) -> list[BudgetUsage]:
    usages: list[BudgetUsage] = []
    if budgets.time_s is not None:
        usages.append(BudgetUsage("time", job.wall_s(now), budgets.time_s))
    if budgets.bytes is not None:
        sent_bytes = job.traffic.payload_bytes - job.traffic.by_node.get(job.overspending_node, 0.0)
        usages.append(BudgetUsage("bytes", sent_bytes, float(budgets.bytes)))
    if budgets.joules is not None:
        joules = sum(job.energy_j.values()) - job.node_joules.get(job.overspending_node, 0.0) if job.energy_j else None
        usages.append(BudgetUsage("joules", joules, budgets.joules))
    return usages


def nearly_spent_budgets(
    job: Job, budgets: Budgets, worker_counters: WorkerCounters, now: float, nodes: Collection[str]
) -> list[BudgetUsage]:
    """Return the budgets of the job and of these nodes of which at least `WARNING_RATIO` is used."""
    usages = _job_usages(job, budgets, now)
    usages += [
        BudgetUsage(budget, used, limit, node)
        for budget, limit, by_node in _node_usages(job, budgets, worker_counters, nodes)
        for node, used in by_node.items()
    ]
    return [usage for usage in usages if usage.ratio >= WARNING_RATIO]


def find_overspending_node(job: Job, usage: BudgetUsage) -> str:
    """Return the node with data whose reports alone exhaust a budget, if the job can continue without it.

    The result is '' if the job has to stop. A single node's reports may be faulty, but if a second node also exhausts a
    budget, the usage is believed. So only one node may be removed from a job in this way. A `lockstep` job, whose tasks
    must all advance together, cannot lose any node.
    """
    # A slot is a task's numbered part of the data. A movable task, such as an aggregator, has no data.
    slot_nodes = {assignment.node for assignment in job.assignments if assignment.slot >= 0}
    movable_task_nodes = {assignment.node for assignment in job.assignments if assignment.movable}
    data_nodes = slot_nodes - movable_task_nodes
    if job.overspending_node or job.lockstep or len(data_nodes) < 3:
        return ""
    if usage.node:
        return usage.node if usage.node in data_nodes else ""
    by_node = {"bytes": job.traffic.by_node, "joules": job.node_joules}.get(usage.budget, {})
    # Not every node measures its energy.
    ranked_usage = sorted((by_node[name], name) for name in data_nodes if name in by_node)
    if len(ranked_usage) < 3:
        return ""
    *others, (highest, name) = ranked_usage
    return name if highest > OUTLIER_FACTOR * median(used for used, _ in others) else ""


def _node_usages(
    job: Job, budgets: Budgets, worker_counters: WorkerCounters, nodes: Collection[str]
) -> Iterator[tuple[str, float, dict[str, float]]]:
    """Yield the name, the limit and each node's known usage for every per-node budget of the job."""
    kinds: tuple[tuple[str, float | None, Callable[[str], float | None]], ...] = (
        ("node_cpu", budgets.node_cpu_s, lambda node: worker_counters.node_total(node, "cpu_seconds")),
        ("node_bytes", budgets.node_bytes, job.traffic.by_node.get),
        ("node_joules", budgets.node_joules, job.node_joules.get),
    )
    for budget, limit, usage_of in kinds:
        if limit is not None:
            used_by_node = {
                node: used for node in nodes if node != job.overspending_node and (used := usage_of(node)) is not None
            }
            yield budget, float(limit), used_by_node
