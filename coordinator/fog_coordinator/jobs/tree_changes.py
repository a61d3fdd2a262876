"""A new tree for a running job with `topology: auto`, when one of its rounds has closed (ADR 71). Pure."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.wire.api.states import RUNNING
from fog_common.wire.text import listed
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement.auto_tree import best_tree, seat_tree
from fog_coordinator.state.jobs.job_table import Entry
from fog_learning.job.sections import Placing

NEW_TREE: Final = "new tree"
"""Begins its line in the job's log."""
LOOKS: Final = 4
"""Searches in `placement.hold_s`, and at most one a second."""


def regroup(now: float, entry: Entry, fleet_state: FleetState) -> None:
    """Change the tree if another has been clearly cheaper for long enough, and the rounds that are left repay one repeated round.

    The caller settles the table.
    """
    job, registry = entry.job, fleet_state.registry
    if job.tree is UNSET or job.state != RUNNING or job.stop or now < entry.regroup_at:
        return
    left = job.rounds - entry.history.newest
    if left < 2 or any(not seat.incarnation or seat.successor or seat.wanted for seat in job.seating.free):
        return
    rules = entry.file.placement or Placing()
    margin, hold_s = rules.steadiness()
    entry.regroup_at = now + max(1.0, hold_s / LOOKS)
    parents, price, standing = best_tree(job, entry.file, registry, fleet_state.busy_beside(job))
    # among nodes that move the best tree is another each time, so what must last is that the standing one is poor
    if not job.steady.ready(now, standing, price, "another tree", margin=max(margin, 1 / left), hold_s=hold_s):
        return
    seat_tree(job, parents, registry)
    root, place = job.seating.by_task[job.root], next(iter(parents))
    root.wanted = "" if place == root.node else place
    job.tree = job.view = job.view + 1
    entry.index()
    heads = sorted(seat.node for seat in job.seats if seat.bound == "tree")
    shape = f"heads on {listed(heads, 8)}" if heads else "a star"
    gain = f", {100 * (1 - price / standing):.0f} % cheaper by {rules.objective}" if standing else ""
    fleet_state.log(now, job, f"{NEW_TREE} after round {entry.history.newest}: {shape}{gain}")
    fleet_state.write(job)
