"""A task of a job and its place, as the coordinator knows them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Literal

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import Peer
from fog_common.wire.data.inputs import ClassCounts
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import CheckpointLabel, Finite, IdOrNone, NonNegativeInt, ShortStr, Task, TaskOrNone, Text


class AssignmentIndex:
    """An index of a list of seats. Call `reindex` after a seat got another node, successor or source of its Save."""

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
        """Whether this is the indexed list, and no seat was added."""
        return assignments is self._assignments and len(assignments) == len(self.by_task)

    def append(self, assignment: Assignment) -> None:
        """Add a seat at the end of the list."""
        self.by_task[assignment.task], self._positions[assignment.task] = assignment, len(self._assignments)
        self._assignments.append(assignment)
        if assignment.stateful:
            self.stateful.append(assignment)
        if assignment.slot < 0:
            self.without_slot.append(assignment)
        self.reindex(assignment)

    def reindex(self, assignment: Assignment) -> None:
        vars(self).pop("owners", None)
        for node in assignment.nodes:
            self._by_node.setdefault(node, {})[assignment.task] = assignment

    def involving(self, node: str) -> Iterable[Assignment]:
        """Seats that have the node in `Assignment.nodes`, or had it."""
        return self._by_node.get(node, {}).values()

    def on_node(self, node: str) -> list[Assignment]:
        """Seats that are placed on the node."""
        return [assignment for assignment in self.involving(node) if assignment.node == node]

    def in_order(self, assignments: Iterable[Assignment]) -> Sequence[Assignment]:
        """The seats in the order of the table, each once."""
        return [
            self._assignments[position]
            for position in sorted({self._positions[assignment.task] for assignment in assignments})
        ]

    @cached_property
    def owners(self) -> dict[str, str]:
        """Task with data, and its slot as 'slot 3' -> their node."""
        return {
            name: assignment.node
            for assignment in self._assignments
            if assignment.slot >= 0
            for name in (assignment.task, f"slot {assignment.slot}")
        }


def memory_key_of(role: str, group: str) -> str:
    """Name of the tasks of a role that have the model of a group; the role's for the job's model."""
    return f"{role}/{group}" if group else role


class Assignment(Struct):
    """One task and its place: a row of the placement table, and the state of its moves."""

    task: Task
    role: ShortStr
    slot: CheckpointLabel
    node: IdOrNone
    site: IdOrNone
    tier: ShortStr
    stateful: bool = False
    parent: TaskOrNone = ""
    home: tuple[ShortStr, ShortStr] = ("", "")
    """(site, tier) to which the head of a cluster belongs; ('', '') for other tasks."""
    layer: NonNegativeInt = 0
    """Layer of the head of a cluster; 1 is the lowest, 0 for other tasks."""
    index: NonNegativeInt = 0
    """Number of a free task in its role."""
    inheritable: bool = field(default=False, name="heir")
    """A peer of its site takes this task with data over if its node leaves, or is gone for good."""
    incarnation: NonNegativeInt = 0
    """Incarnation of the worker that runs the task; 0 = not live."""
    live_since_view: NonNegativeInt = field(default=0, name="since")
    """View in which the last instance went live."""
    last_instance: tuple[IdOrNone, NonNegativeInt] = field(default=("", 0), name="last")
    """(node, incarnation) of the last live instance; if the same one comes back, the instance is not new."""
    preferred_node: IdOrNone = field(default="", name="wanted")
    """A better node, to which the task moves in order; '' for none."""
    successor: IdOrNone = ""
    """The node that is prepared to take the task in an orderly move; '' for none."""
    checkpoint_source: IdOrNone = field(default="", name="fetch")
    """The node with the task's newest Save, after the task was moved away from its Saves."""
    checkpoint_fetched: bool = field(default=False, name="fetched")
    """The task runs at its new place, so that the next view drops `checkpoint_source`."""
    away_since: Finite | None = None
    """Time since which its node is gone."""
    live_link: NodeLink = NodeLink()
    """Link of its node when this instance went live. Later figures would raise the view each time."""
    examples: NonNegativeInt = 0
    """Training rows of its slot, as the first node told that had it; 0: unknown."""
    class_counts: ClassCounts = ()
    """These rows by label, as its node told; (): unknown."""
    live_at: Finite = 0.0
    """Time at which its last instance went live."""
    gone_since: Finite | None = None
    """Time since which no worker is known to run a live task with data. It stays live for a while, because its update may still come."""
    drain_round: NonNegativeInt | None = field(default=None, name="leaves_in")
    """Round of a live task with data when its node began to drain."""
    left_reason: Text = field(default="", name="why_left")
    """Why its last instance ceased to be live, for a person; '' while one is live."""
    model: ShortStr | UnsetType = UNSET
    """See Peer.model."""
    dataless_slot: bool = field(default=False, name="roams")
    """Its slot is bound to no data, so that the task moves as a free one does, among the nodes that `nodes.select` admits."""
    has_no_examples: bool = field(default=False, name="empty")
    """Its node has reported that the Learner has no examples, so no update is expected."""

    @property
    def memory_key(self) -> str:
        """Key of its memory in Job.memory_needs."""
        return memory_key_of(self.role, self.model or "")

    @property
    def movable(self) -> bool:
        """Whether the task has no data that binds it to its node."""
        return self.slot < 0 or self.dataless_slot

    @property
    def binding(self) -> Literal["slot", "free", "tree"]:
        """Binding of the task's role (see fog_learning.core.method.Role)."""
        return "slot" if self.slot >= 0 else "tree" if self.home[0] else "free"

    @property
    def has_run(self) -> bool:
        return self.last_instance[1] > 0

    @property
    def nodes(self) -> list[str]:
        """Nodes that the seat names: its own, its successor, the source of its Save, and that of its last instance."""
        return [node for node in (self.node, self.successor, self.checkpoint_source, self.last_instance[0]) if node]

    @property
    def is_settled(self) -> bool:
        """Whether this is a live task with data and without a timer: only news of its own node can change the seat."""
        has_timer = self.away_since is not None or self.gone_since is not None or self.drain_round is not None
        return (
            self.slot >= 0
            and self.incarnation > 0
            and not has_timer
            and not self.checkpoint_source
            and not self.successor
        )

    def peer(self) -> Peer:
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
