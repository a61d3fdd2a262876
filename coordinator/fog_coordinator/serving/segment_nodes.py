"""The nodes that compute segments for the entries of a serving job. Pure.

Each entry has a few helpers, so that they can be measured and are ready when the cut moves: the best of each tier, then further ones.
Without conditions in `placement` these are nodes of a higher tier than the entry's: those of its site, and fog and cloud nodes of any.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from heapq import nsmallest
from itertools import chain, zip_longest
from typing import Final

from fog_common.ids import TIERS
from fog_common.wire.data.consent import Sharer, request_refusal
from fog_common.wire.types import LARGEST
from fog_coordinator.placement import node_selection
from fog_coordinator.placement.eligible import TaskNeeds, admits, barred, described, is_there, refusals, where_of
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import merged
from fog_learning.core.costs.demands import SERVING_BYTES
from fog_learning.core.method import Method
from fog_learning.job.node_profile import Place
from fog_learning.job.sections import JobFile, Where

FOR_ALL_SITES: Final = TIERS[-2:]
NAMED: Final = 3
"""Reasons that one sentence names."""


def room_on(job: Job, node: Node) -> int:
    """Bytes that a worker of the job could use for blocks there."""
    if (told := job.spec["resources"]["memory_mb"]) is not None:
        return max(0, min(LARGEST, int(told) * 1_000_000 - SERVING_BYTES))
    return LARGEST if node.free_bytes is None else max(0, min(LARGEST, node.free_bytes + node.reserved.get(job.id, 0) - SERVING_BYTES))


def restore_rooms(job: Job, registry: Registry) -> None:
    """Of the tasks that were taken over from nodes: without a room, an entry would be told to drop its fallback."""
    if job.serving is not None and (cutting := job.serving.cutting) is not None and cutting.plan.is_cut:
        for seat in job.seats:
            if seat.task not in cutting.rooms and (node := registry.get(seat.node)) is not None:
                cutting.rooms[seat.task] = room_on(job, node)
        cutting.changed()


class HelperPool:
    """The nodes that could help, as of the time when it was made."""

    def __init__(self, job: Job, file: JobFile, method: Method, registry: Registry) -> None:
        self._job, self._registry = job, registry
        self._role = next(role.name for role in method.roles if role.bound == "free")
        self._where = where = where_of(file, self._role) or Where()
        self._named = bool(where.tier or where.site or where.names or where.labels)
        self.entries = {node.node for node in node_selection.matching(file.nodes, registry)}.union(job.roster)
        """Nodes that the job selects."""
        self._nodes: dict[tuple[str, str], list[Node]] = {}
        """By (tier, site); the site is '' for nodes that help any."""
        for node in registry:
            if node.node not in self.entries and admits(where, node):
                tier = node.profile.tier
                self._nodes.setdefault((tier, "" if self._named or tier in FOR_ALL_SITES else node.profile.site), []).append(node)
        cutting = job.serving.cutting if job.serving is not None else None
        self.users = Counter(helper for cuts in (cutting.entries.values() if cutting is not None else ()) for helper in cuts.helpers)
        """Task -> entries that have it among their helpers."""

    def task_on(self, node: Node) -> str:
        return f"{self._role}-{node.node}"

    def new_seat(self, node: Node) -> Seat:
        return Seat(self.task_on(node), self._role, -1, node.node, node.profile.site, node.profile.tier)

    def shortlist(self, entry: Node, present: Collection[str], most: int) -> list[Node]:
        """present: tasks that are its helpers now; they stay unless a node of its own site or of a further tier comes."""

        def rank(node: Node) -> tuple[bool, bool, int, float, str]:
            task = self.task_on(node)
            return node.profile.site != entry.profile.site, task not in present, self.users[task], -Place(node.node, node.profile).flops, node.node

        tiers = [nsmallest(most, (node for node in nodes if not self.refusal(entry, node)), key=rank) for nodes in self._tiers(entry)]
        return [node for node in chain.from_iterable(zip_longest(*tiers)) if node is not None][:most]

    def refusal(self, entry: Node, node: Node) -> str | None:
        """Why the node does not help the entry now; None if it does."""
        seats = self._job.seating.on(node.node)
        if self._registry.get(node.node) is not node or any(seat.slot >= 0 for seat in seats):  # since the pool was made
            return "has left the fleet, or is an entry"
        if why := self.misplaced(entry, node):
            return why
        need = 0 if seats else SERVING_BYTES
        if reasons := refusals(node, TaskNeeds(self._role, "free", need, self._where), self._job, {}):
            return reasons[0].text
        return self.forbids(entry, node, inputs=True) and self.forbids(entry, node, inputs=False)

    def misplaced(self, entry: Node, node: Node) -> str | None:
        """Why a helper is not one for this entry any more, after `node set` on one of the two; None if it is."""
        if node.node in self.entries:
            return "is selected as an entry"
        tier, near = node.profile.tier, node.profile.site == entry.profile.site
        if self._named or (TIERS.index(tier) > TIERS.index(entry.profile.tier) and (near or tier in FOR_ALL_SITES)):
            return None
        return "is not of a higher tier than the entry, or is in another site"

    def forbids(self, entry: Node, node: Node, inputs: bool) -> str | None:
        """Why the node may not see the entry's inputs, or its activations, whether or not it is there; None if it may."""
        if (bar := barred(node, self._role, "free", self._job)) is not None:
            return bar.text
        if not admits(self._where, node):
            return f"not {described(self._where)} (placement)"
        receiver = Sharer(node.node, node.profile.site, node.profile.rows.with_right(True))
        return request_refusal(Sharer(entry.node, entry.profile.site), entry.profile.rows, receiver, inputs)

    def why_few(self, entry: Node) -> str:
        """Why the entry has no more helpers, for a person."""
        nodes = sorted((node for nodes in self._tiers(entry) for node in nodes), key=lambda node: not is_there(node))
        if reasons := merged((node.node, why) for node in nodes if (why := self.refusal(entry, node))):
            return "; ".join(reasons[:NAMED])
        wanted = described(self._where) if self._named else f"of a higher tier than {entry.profile.tier}"
        return f"no {'further ' * bool(nodes)}node is known that is {wanted}, and is not an entry itself"

    def _tiers(self, entry: Node) -> list[list[Node]]:
        tiers = TIERS if self._named else TIERS[TIERS.index(entry.profile.tier) + 1 :]
        return [[*self._nodes.get((tier, entry.profile.site), ()), *self._nodes.get((tier, ""), ())] for tier in tiers]
