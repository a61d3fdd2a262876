"""Chooses the helper nodes for split inference. Does no I/O.

In split inference a model is cut into segments of consecutive blocks of layers. Entries are numbered by their slot and
listed in `job.roster`. Helpers have the slot -1, and a role that is "free": bound to no particular node.

Each entry has a few helpers, so that their speeds and links can be measured, and they are ready when the model is cut
differently: first the best of each tier, then the runners-up. Unless the job's `placement` section sets constraints, a
helper is of a higher tier than its entry, and is either in the same site or a fog or cloud node. An entry that is too
small for the model may also use the nodes of its own tier and site.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from heapq import nsmallest
from itertools import chain, zip_longest
from typing import Final

from fog_common.ids import TIERS
from fog_common.wire.data.consent import SharingNode, request_refusal
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.placement.eligible import (
    TaskNeeds,
    constraints_of,
    describe_constraints,
    meets_constraints,
    permission_refusal,
    refusals,
)
from fog_coordinator.planning.inference_cost import ServingTask
from fog_coordinator.serving.sources import selected_nodes
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.serving.memory import process_need
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.core.method import Method
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile, NodeConstraints
from fog_learning.serving.inference.split_settings import blocks_memory_bytes

CROSS_SITE_TIERS: Final = TIERS[-2:]


def block_capacity_bytes(job: Job, node: Node) -> int:
    """Return the memory that the job's worker on this node could use for the model's blocks.

    The worker's process and its sources need the rest. MAX_SAFE_INTEGER stands for no known limit.
    """
    process_bytes = process_need(job.node_memory(node.node)).alone_bytes
    if (declared_mb := job.spec["resources"]["memory_mb"]) is not None:
        return max(0, min(MAX_SAFE_INTEGER, int(declared_mb) * 1_000_000 - process_bytes))
    if node.free_bytes is None:
        return MAX_SAFE_INTEGER
    overbooked_bytes = max(0, node.serving_bytes - (node.profile.memory_bytes or MAX_SAFE_INTEGER))
    available_bytes = node.free_bytes + node.reserved_bytes.get(job.id, 0) - overbooked_bytes
    return max(0, min(MAX_SAFE_INTEGER, available_bytes - process_bytes))


def restore_capacities(job: Job, node_table: NodeTable) -> None:
    """Fill in the memory capacities of tasks that were recovered from the nodes instead of the database.

    Without a capacity, an entry would be told to drop the blocks that it keeps for when its helpers fail.
    """
    if (split_state := job.split_state) is not None and split_state.plan.is_cut:
        for assignment in job.assignments:
            if assignment.task not in split_state.capacities and (node := node_table.get(assignment.node)) is not None:
                split_state.capacities[assignment.task] = block_capacity_bytes(job, node)
        split_state.invalidate_index()


class HelperPool:
    """A snapshot of the nodes that could be helpers in one job."""

    def __init__(self, job: Job, file: JobFile, method: Method, node_table: NodeTable) -> None:
        self._job = job
        self._node_table = node_table
        self._role = method.role_names("free")[0]
        self._constraints = constraints = constraints_of(file, self._role) or NodeConstraints()
        self._has_constraints = bool(constraints.tier or constraints.site or constraints.names or constraints.labels)
        self.entries = {node.node for node in selected_nodes(job, file, node_table)}.union(job.roster)
        """The nodes that the job selects as entries."""
        self.entry_capacities = {block_capacity_bytes(job, node) for node in node_table.known(job.roster)}
        self._nodes: dict[tuple[str, str], list[Node]] = {}
        """The possible helpers by (tier, site). The site is empty for nodes that may help entries of any site."""
        for node in node_table:
            if node.node not in self.entries and meets_constraints(constraints, node):
                tier = node.profile.tier
                site = "" if self._has_constraints or tier in CROSS_SITE_TIERS else node.profile.site
                self._nodes.setdefault((tier, site), []).append(node)
        export = job.serving.active.export if job.serving is not None else None
        self._model_bytes = blocks_memory_bytes(export, range(export.block_count)) if export else 0
        entries = job.split_state.entries.values() if job.split_state else ()
        self.entry_counts = Counter(helper for cuts in entries for helper in cuts.helpers)
        """For each helper task, the number of entries that have it as a helper."""

    def task_id_on(self, node: Node) -> str:
        return f"{self._role}-{node.node}"

    def new_assignment(self, node: Node) -> Assignment:
        return Assignment(self.task_id_on(node), self._role, -1, node.node, node.profile.site, node.profile.tier)

    def shortlist(self, entry: Node, current_helpers: Collection[str], max_helpers: int) -> list[Node]:
        """Return up to `max_helpers` helpers for the entry, taking the best of each tier in turn.

        The tasks in `current_helpers` stay, unless a node appears in the entry's own site or in another tier.
        """

        def sort_key(node: Node) -> tuple[bool, bool, int, float, str]:
            task = self.task_id_on(node)
            return (
                node.profile.site != entry.profile.site,
                task not in current_helpers,
                self.entry_counts[task],
                -NodeProfile(node.node, node.profile).flops,
                node.node,
            )

        best_by_tier = [
            nsmallest(max_helpers, (node for node in nodes if not self.refusal(entry, node)), key=sort_key)
            for nodes in self._nodes_by_tier(entry)
        ]
        return [node for node in chain.from_iterable(zip_longest(*best_by_tier)) if node is not None][:max_helpers]

    def includes(self, entry: Node, name: str) -> bool:
        return any(node.node == name for nodes in self._nodes_by_tier(entry) for node in nodes)

    def refusal(self, entry: Node, node: Node) -> str | None:
        """Return why the node cannot help the entry now, or None if it can."""
        assignments = self._job.assignment_index.on_node(node.node)
        # Since the snapshot was taken, the node may have been removed or have become an entry.
        if self._node_table.get(node.node) is not node or any(assignment.slot >= 0 for assignment in assignments):
            return "has left the fleet, or is an entry"
        if reason := self.topology_refusal(entry, node):
            return reason
        needed_bytes = 0 if assignments else SERVING_WORKER_BYTES
        if reasons := refusals(node, TaskNeeds(self._role, "free", needed_bytes, self._constraints), self._job, {}):
            return reasons[0].text
        # The node is ruled out only if it may see neither the raw inputs nor the activations.
        return self.policy_refusal(entry, node, inputs=True) and self.policy_refusal(entry, node, inputs=False)

    def topology_refusal(self, entry: Node, node: Node) -> str | None:
        """Return why the node's tier, site or selection as an entry rules it out as a helper, or None.

        `fogctl node set` on either node can change the answer.
        """
        if node.node in self.entries:
            return "is selected as an entry (`--node` names the entries)"
        tier = node.profile.tier
        same_site = node.profile.site == entry.profile.site
        if self._has_constraints or (tier in self._tiers(entry) and (same_site or tier in CROSS_SITE_TIERS)):
            return None
        return "is not of a higher tier than the entry, or is in another site (`--via` allows it)"

    def policy_refusal(self, entry: Node, node: Node, inputs: bool) -> str | None:
        """Return why the node may not see the entry's data, or None if it may. The node need not be online.

        The question is about raw inputs if `inputs` is true, and about activations otherwise.
        """
        if (refusal := permission_refusal(node, self._role, "free", self._job)) is not None:
            return refusal.text
        if not meets_constraints(self._constraints, node):
            return f"not {describe_constraints(self._constraints)} (placement)"
        # `profile.rows` is a node's policy on sharing data with other nodes. `may_see_samples` is the operator's
        # permission, which `permission_refusal` has checked above if the role needs it.
        receiver = SharingNode(node.node, node.profile.site, node.profile.rows.to_sharing_terms(may_see_samples=True))
        return request_refusal(SharingNode(entry.node, entry.profile.site), entry.profile.rows, receiver, inputs)

    def serving_task(self, entry: Node, node: Node, task: str) -> ServingTask:
        """Describe the entry or a possible helper, without what it has measured."""
        split_state = self._job.split_state
        capacity_bytes = split_state.capacities.get(task) if split_state else None
        return ServingTask(
            task,
            NodeProfile(node.node, node.facts),
            block_capacity_bytes(self._job, node) if capacity_bytes is None else capacity_bytes,
            battery=node.gauges.get("battery_ratio", node.profile.battery),
            may_see_inputs=node is entry or not self.policy_refusal(entry, node, inputs=True),
            may_see_activations=node is entry or not self.policy_refusal(entry, node, inputs=False),
        )

    def _tiers(self, entry: Node) -> tuple[str, ...]:
        if self._has_constraints:
            return TIERS
        is_too_small = block_capacity_bytes(self._job, entry) < self._model_bytes
        return TIERS[TIERS.index(entry.profile.tier) + (not is_too_small) :]

    def _nodes_by_tier(self, entry: Node) -> list[list[Node]]:
        site = entry.profile.site
        return [[*self._nodes.get((tier, site), ()), *self._nodes.get((tier, ""), ())] for tier in self._tiers(entry)]
