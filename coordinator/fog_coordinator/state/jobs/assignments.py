"""The coordinator's assignment of one task of a job to a node, and an index of a job's assignments.

A task without data has a negative `slot`. An *instance* of a task is its run in one incarnation on one node, and the
task is *live* while it has one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Literal

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import Peer
from fog_common.wire.data.inputs import ClassCounts
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import Finite, IdOrNone, NonNegativeInt, OptionalSlot, ShortStr, Task, TaskOrNone, Text
from fog_coordinator.state.nodes.node import Node


class AssignmentIndex:
    """Lookups over a list of assignments.

    Call `reindex` after an assignment has got another node, successor or checkpoint source.
    """

    def __init__(self, assignments: list[Assignment], root_role: str) -> None:
        self._assignments = assignments
        self.by_task = {assignment.task: assignment for assignment in assignments}
        self.root = next((assignment.task for assignment in assignments if assignment.role == root_role), "")
        self.stateful = [assignment for assignment in assignments if assignment.stateful]
        self.without_slot = [assignment for assignment in assignments if assignment.slot < 0]
        self._positions = {assignment.task: position for position, assignment in enumerate(assignments)}
        self._by_node: dict[str, dict[str, Assignment]] = {}
        for assignment in assignments:
            self.reindex(assignment)

    def is_index_of(self, assignments: list[Assignment]) -> bool:
        """Whether this is the list that was indexed, and nothing has been added to it behind the index's back."""
        return assignments is self._assignments and len(assignments) == len(self.by_task)

    def append(self, assignment: Assignment) -> None:
        """Add an assignment to the end of the list and to the index."""
        self.by_task[assignment.task] = assignment
        self._positions[assignment.task] = len(self._assignments)
        self._assignments.append(assignment)
        if assignment.stateful:
            self.stateful.append(assignment)
        if assignment.slot < 0:
            self.without_slot.append(assignment)
        self.reindex(assignment)

    def reindex(self, assignment: Assignment) -> None:
        vars(self).pop("owners", None)  # clears the cached property
        for node in assignment.nodes:
            self._by_node.setdefault(node, {})[assignment.task] = assignment

    def involving(self, node: str) -> Iterable[Assignment]:
        """Return the assignments that have the node in `Assignment.nodes`, or once had it."""
        return self._by_node.get(node, {}).values()

    def on_node(self, node: str) -> list[Assignment]:
        """Return the assignments that are placed on the node."""
        return [assignment for assignment in self.involving(node) if assignment.node == node]

    def in_order(self, assignments: Iterable[Assignment]) -> Sequence[Assignment]:
        """Return the assignments in the order of the table, without duplicates."""
        positions = sorted({self._positions[assignment.task] for assignment in assignments})
        return [self._assignments[position] for position in positions]

    @cached_property
    def owners(self) -> dict[str, str]:
        """The node of each task with a slot, both by the task's name and by a name such as 'slot 3'."""
        return {
            name: assignment.node
            for assignment in self._assignments
            if assignment.slot >= 0
            for name in (assignment.task, f"slot {assignment.slot}")
        }


def memory_key_of(role: str, group: str) -> str:
    """Return the key in `Job.memory_needs` for a role's tasks with a group's model.

    Only a job with several models has groups, each of which trains one of them. Otherwise `group` is empty.
    """
    return f"{role}/{group}" if group else role


class Assignment(Struct):
    """One task and the node that runs it: a row of the placement table, together with the state of any move."""

    task: Task
    role: ShortStr
    slot: OptionalSlot
    node: IdOrNone
    site: IdOrNone
    tier: ShortStr
    """The kind of the node: `thing`, `edge`, `fog` or `cloud`."""
    stateful: bool = False
    """Whether the task has state that it saves in checkpoints."""
    parent: TaskOrNone = ""
    """The task above this one in the aggregation tree, or '' if there is none."""
    home: tuple[ShortStr, ShortStr] = ("", "")
    """For a cluster head, which aggregates for a group of nodes, the (site, tier) to which it belongs. Else ('', '').
    """
    layer: NonNegativeInt = 0
    """The layer of a cluster head, where 1 is the lowest. It is 0 for other tasks."""
    index: NonNegativeInt = 0
    """The number of a free task, one that may run anywhere, among the tasks of its role."""
    inheritable: bool = field(default=False, name="heir")
    """Whether another node of the site takes over this task with data if its node leaves or is gone for good."""
    incarnation: NonNegativeInt = 0
    """The incarnation of the worker that runs the task, or 0 if the task is not live."""
    live_since_view: NonNegativeInt = field(default=0, name="since")
    """The view in which the last instance went live."""
    last_instance: tuple[IdOrNone, NonNegativeInt] = field(default=("", 0), name="last")
    """The (node, incarnation) of the last live instance. If the same pair comes back, the instance is not new."""
    preferred_node: IdOrNone = field(default="", name="wanted")
    """A better node to which the task is being handed over while the job runs, or '' if there is none."""
    successor: IdOrNone = ""
    """The node that is being prepared to take the task in such a handover, or '' if there is none."""
    checkpoint_source: IdOrNone = field(default="", name="fetch")
    """The node from which the task fetches its newest checkpoint after a move."""
    checkpoint_fetched: bool = field(default=False, name="fetched")
    """Whether the task is running on its new node, so that the next view can drop `checkpoint_source`."""
    away_since: Finite | None = None
    """The time since which the task's node has been offline or revoked."""
    live_link: NodeLink = NodeLink()
    """The quality of the node's link when this instance went live. Updating it would raise the view each time."""
    examples: NonNegativeInt = 0
    """The number of training rows in the slot, as first reported by a node that had it, or 0 if unknown."""
    class_counts: ClassCounts = ()
    """The number of those rows in each class, as the node has reported. It is empty if unknown."""
    live_at: Finite = 0.0
    """The time at which the last instance went live."""
    gone_since: Finite | None = None
    """The time since which no worker is known to run this task, which is live and bound to its node by its data.

    The task stays live for a while, because its update may still arrive.
    """
    drain_round: NonNegativeInt | None = field(default=None, name="leaves_in")
    """The round that a live task with data was in when its node began to drain (prepare to leave)."""
    left_reason: Text = field(default="", name="why_left")
    """Why the last instance stopped being live, as text for a user. It is empty while one is live."""
    model: ShortStr | UnsetType = UNSET
    """The group whose model the task trains, in a job with several models. See `Peer.model`."""
    dataless_slot: bool = field(default=False, name="roams")
    """Whether the slot has no data, so that the task moves like a free one among the nodes that the job selects."""
    has_no_examples: bool = field(default=False, name="empty")
    """Whether the node has reported that its training code has no examples, so that no update is expected."""

    @property
    def memory_key(self) -> str:
        """The task's key in `Job.memory_needs`."""
        return memory_key_of(self.role, self.model or "")

    @property
    def movable(self) -> bool:
        """Whether the task has no data that binds it to its node."""
        return self.slot < 0 or self.dataless_slot

    @property
    def binding(self) -> Literal["slot", "free", "tree"]:
        """What the task is bound to: a slot, the aggregation tree, or nothing. See `fog_learning.core.method.Role`."""
        if self.slot >= 0:
            return "slot"
        return "tree" if self.home[0] else "free"

    @property
    def has_run(self) -> bool:
        return self.last_instance[1] > 0

    @property
    def nodes(self) -> list[str]:
        """The task's node, its successor, its checkpoint source and the node of its last instance."""
        return [node for node in (self.node, self.successor, self.checkpoint_source, self.last_instance[0]) if node]

    @property
    def pending_source(self) -> str:
        """The node whose checkpoint the task has yet to fetch, or ''."""
        return "" if self.checkpoint_fetched else self.checkpoint_source

    @property
    def is_moving(self) -> bool:
        """Whether the task is not live, or is being handed over to another node."""
        return bool(not self.incarnation or self.successor or self.preferred_node)

    @property
    def is_settled(self) -> bool:
        """Whether this is a live task with a slot and no timer or move, which only news of its node can change."""
        has_timer = self.away_since is not None or self.gone_since is not None or self.drain_round is not None
        return (
            self.slot >= 0
            and self.incarnation > 0
            and not has_timer
            and not self.checkpoint_source
            and not self.successor
        )

    def place_on(self, node: Node) -> None:
        self.node, self.site, self.tier = node.node, node.profile.site, node.profile.tier

    def stop(self) -> None:
        """Record that no worker runs the task, and drop any planned move and the timers of an absent node."""
        self.incarnation = 0
        self.successor = self.preferred_node = ""
        self.away_since = self.gone_since = None

    def drop_fetched_source(self) -> None:
        """Once a move is complete, the old node's checkpoint is not needed."""
        if self.checkpoint_fetched:
            self.checkpoint_source, self.checkpoint_fetched = "", False

    def fetch_anew(self, source: str) -> None:
        """Have the task restart, by forgetting the node on which it last ran, and ask `source` for its checkpoint."""
        self.checkpoint_source = source if source != self.node else ""
        self.last_instance = ("", self.last_instance[1])

    def peer(self) -> Peer:
        """Return the row of the table that nodes receive for this task."""
        return Peer(
            task=self.task,
            role=self.role,
            slot=self.slot,
            node=self.node,
            site=self.site,
            tier=self.tier,
            incarnation=self.incarnation,
            since=self.live_since_view,
            parent=self.parent,
            layer=self.layer,
            link=self.live_link,
            examples=self.examples,
            model=self.model,
        )
