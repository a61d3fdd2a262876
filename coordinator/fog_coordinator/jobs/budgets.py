"""Budgets of a job and their use so far. Pure. A running job warns at 80 % and stops at 100 % of a budget."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from statistics import median
from typing import Final

from msgspec import Struct

from fog_common.wire.api.jobs import BudgetUse
from fog_common.wire.api.states import RUNNING
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.counters import Tally
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_learning.job.sections import Budgets

WARN_AT: Final = 0.8
NO_BUDGETS: Final = Budgets()
MOST_TIMES: Final = 10.0
"""A node with data that says that it used so many times as much as is usual decides no budget of the job."""
_UNITS: Final = {"time": "s", "bytes": "B", "joules": "J", "node_cpu": "s", "node_bytes": "B", "node_joules": "J"}


class Use(Struct, frozen=True):
    """Use of one budget of a job, or of one of its nodes. used: None while unknown (no node of the job knows its energy)."""

    budget: str
    used: float | None
    limit: float
    node: str = ""
    """The node, for a budget of single nodes."""

    @property
    def ratio(self) -> float:
        return 0.0 if self.used is None else self.used / self.limit

    @property
    def text(self) -> str:
        """'80 of 100 J of its joules budget (pi-3)'."""
        unit = _UNITS[self.budget]
        used = "an unknown part" if self.used is None else f"{self.used:,.0f}"
        return f"{used} of {self.limit:,.0f} {unit} of its {self.budget} budget{f' ({self.node})' if self.node else ''}"

    @property
    def name(self) -> str:
        """Name of the budget and its node; the job warns once for each."""
        return f"{self.budget}/{self.node}" if self.node else self.budget

    def body(self) -> BudgetUse:
        return BudgetUse(budget=self.budget, used=self.used, limit=self.limit, ratio=None if self.used is None else self.ratio, node=self.node)


def spend(now: float, entry: Entry, fleet_state: FleetState, *reporters: str) -> None:
    """Warn when WARN_AT of a budget is used; when all of it is, ask the root for its present model. reporters: nodes with new figures."""
    job = entry.job
    if job.state != RUNNING or job.stop or entry.file.budgets == NO_BUDGETS:
        return
    for use in nearly_spent(job, entry.file.budgets, entry.tally, now, reporters):
        if use.ratio >= 1.0 and (node := lone_spender(job, use)):
            job.spender = node
            fleet_state.log(
                now, job, f"{node} is removed from the job, which continues: according to this node's reports alone, the job used {use.text}"
            )
            fleet_state.write(job)
            fleet_state.touch(now, job)
            return
        if use.ratio >= 1.0:
            fleet_state.stop(now, job, f"stopped, it used {use.text}")
            return
        if use.name not in job.warned:
            job.warned.add(use.name)
            fleet_state.log(now, job, f"warning: it used {use.text}; at 100 % it stops")
            fleet_state.write_soon(now, job)


def uses(job: Job, budgets: Budgets, tally: Tally, now: float) -> list[Use]:
    """Use of all budgets of the job; for a budget of single nodes, that of the node with the highest use."""
    spent = _of_job(job, budgets, now)
    for budget, limit, by_node in _of_nodes(job, budgets, tally, {*tally.nodes(), *job.metering.by_node, *job.node_joules}):
        node = max(by_node, key=lambda name: (by_node[name], name), default="")
        spent.append(Use(budget, by_node.get(node), limit, node))
    return spent


def _of_job(job: Job, budgets: Budgets, now: float) -> list[Use]:
    spent: list[Use] = []
    if budgets.time_s is not None:
        spent.append(Use("time", job.wall_s(now), budgets.time_s))
    if budgets.bytes is not None:
        spent.append(Use("bytes", job.metering.payload - job.metering.by_node.get(job.spender, 0.0), float(budgets.bytes)))
    if budgets.joules is not None:
        joules = sum(job.energy_j.values()) - job.node_joules.get(job.spender, 0.0) if job.energy_j else None
        spent.append(Use("joules", joules, budgets.joules))
    return spent


def nearly_spent(job: Job, budgets: Budgets, tally: Tally, now: float, nodes: Collection[str]) -> list[Use]:
    """Budgets of the job and of these nodes of which WARN_AT is used."""
    spent = _of_job(job, budgets, now)
    spent += [Use(budget, used, limit, node) for budget, limit, by_node in _of_nodes(job, budgets, tally, nodes) for node, used in by_node.items()]
    return [use for use in spent if use.ratio >= WARN_AT]


def lone_spender(job: Job, use: Use) -> str:
    """The node with data whose word alone says that a budget is used up, if the job can go on without it; '' = the job has to stop.

    One node may leave a job in this way: of two that say so, one is right.
    """
    owners = {seat.node for seat in job.seats if seat.slot >= 0} - {seat.node for seat in job.seats if seat.movable}
    if job.spender or job.lockstep or len(owners) < 3:
        return ""
    if use.node:
        return use.node if use.node in owners else ""
    by_node = job.metering.by_node if use.budget == "bytes" else job.node_joules if use.budget == "joules" else {}
    known = sorted((by_node[name], name) for name in owners if name in by_node)  # not every node knows its energy
    if len(known) < 3:
        return ""
    *others, (most, name) = known
    return name if most > MOST_TIMES * median(used for used, _ in others) else ""


def _of_nodes(job: Job, budgets: Budgets, tally: Tally, nodes: Collection[str]) -> Iterator[tuple[str, float, dict[str, float]]]:
    """(budget, limit, node -> its use, where known) of each of the job's budgets of single nodes."""
    kinds: tuple[tuple[str, float | None, Callable[[str], float | None]], ...] = (
        ("node_cpu", budgets.node_cpu_s, lambda node: tally.of(node, "cpu_seconds")),
        ("node_bytes", budgets.node_bytes, job.metering.by_node.get),
        ("node_joules", budgets.node_joules, job.node_joules.get),
    )
    for budget, limit, use_of in kinds:
        if limit is not None:
            yield budget, float(limit), {node: used for node in nodes if node != job.spender and (used := use_of(node)) is not None}
