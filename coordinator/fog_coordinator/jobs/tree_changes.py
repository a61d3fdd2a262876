"""Replaces the aggregation tree of a running job with `topology: auto` if a cheaper one exists (ADR 71).

The coordinator calls this after a round has closed.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.wire.api.states import RUNNING
from fog_common.wire.text import format_list
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement.auto_tree import assign_tree, best_tree
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.job.sections import PlacementSection

NEW_TREE: Final = "new tree"
"""The start of the line in the job's log that reports a change of tree."""
SEARCHES_PER_HOLD: Final = 4
"""The number of searches within `placement.hold_s`, the time for which another tree must stay cheaper before a change.

There is at most one search a second.
"""


def change_tree_if_cheaper(now: float, entry: JobEntry, fleet_state: FleetState) -> None:
    """Change the tree if another one has been clearly cheaper for long enough.

    The cost is the job's `placement.objective`, such as time or energy. A change makes the job repeat one round, so it
    must save at least the fraction 1 / rounds_left. The caller then brings the job's placement table up to date.
    """
    job, node_table = entry.job, fleet_state.node_table
    # `tree_view` is the view in which the current tree was formed. Only a job with `topology: auto` has one.
    if job.tree_view is UNSET or job.state != RUNNING or job.stop_reason or now < entry.next_tree_search_at:
        return
    rounds_left = job.rounds - entry.history.newest_round
    if rounds_left < 2 or any(assignment.is_moving for assignment in job.assignment_index.without_slot):
        return
    placement = entry.file.placement or PlacementSection()
    margin, hold_s = placement.hysteresis()
    entry.next_tree_search_at = now + max(1.0, hold_s / SEARCHES_PER_HOLD)
    parents, best_cost, current_cost = best_tree(job, entry.file, node_table, fleet_state.occupied_by_others(job))
    # With mobile nodes the best tree differs at each search, so what must persist is that the current tree is poor.
    min_gain = max(margin, 1 / rounds_left)
    if not job.hysteresis.should_switch(now, current_cost, best_cost, "another tree", margin=min_gain, hold_s=hold_s):
        return
    assign_tree(job, parents, node_table)
    root = job.assignment_index.by_task[job.root]
    root_node = next(iter(parents))  # the tree maps each node to its parent, and begins with the root
    root.preferred_node = "" if root_node == root.node else root_node  # setting it starts a move to that node
    job.view += 1
    job.tree_view = job.view
    entry.invalidate_index()
    # The heads are the tasks that are bound to a position in the tree.
    heads = sorted(assignment.node for assignment in job.assignments if assignment.binding == "tree")
    shape = f"heads on {format_list(heads, 8)}" if heads else "a star"
    gain = f", {100 * (1 - best_cost / current_cost):.0f} % cheaper by {placement.objective}" if current_cost else ""
    fleet_state.log(now, job, f"{NEW_TREE} after round {entry.history.newest_round}: {shape}{gain}")
    fleet_state.write_job(job)
