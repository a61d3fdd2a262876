"""A task of a job and its place, as the coordinator knows them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from fog_common.runtime.machine import Peer
from fog_common.wire.data.inputs import ClassCounts
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import Finite, IdOrNone, Label, Task, TaskOrNone, Text, Whole, Word


class Seating:
    """An index of a list of seats. Call `note` after a seat got another node, successor or source of its Save."""

    def __init__(self, seats: list[Seat], root_role: str) -> None:
        self._seats = seats
        self.by_task = {seat.task: seat for seat in seats}
        self.root = next((seat.task for seat in seats if seat.role == root_role), "")
        self.stateful = [seat for seat in seats if seat.stateful]
        self.free = [seat for seat in seats if seat.slot < 0]
        self._positions = {seat.task: position for position, seat in enumerate(seats)}
        self._by_node: dict[str, dict[str, Seat]] = {}
        for seat in seats:
            self.note(seat)

    def is_of(self, seats: list[Seat]) -> bool:
        """Whether this is the indexed list, and no seat was added."""
        return seats is self._seats and len(seats) == len(self.by_task)

    def append(self, seat: Seat) -> None:
        """Add a seat at the end of the list."""
        self.by_task[seat.task], self._positions[seat.task] = seat, len(self._seats)
        self._seats.append(seat)
        if seat.stateful:
            self.stateful.append(seat)
        if seat.slot < 0:
            self.free.append(seat)
        self.note(seat)

    def note(self, seat: Seat) -> None:
        vars(self).pop("owners", None)
        for node in seat.nodes:
            self._by_node.setdefault(node, {})[seat.task] = seat

    def naming(self, node: str) -> Iterable[Seat]:
        """Seats that have the node in `Seat.nodes`, or had it."""
        return self._by_node.get(node, {}).values()

    def on(self, node: str) -> list[Seat]:
        """Seats that are placed on the node."""
        return [seat for seat in self.naming(node) if seat.node == node]

    def in_order(self, seats: Iterable[Seat]) -> Sequence[Seat]:
        """The seats in the order of the table, each once."""
        return [self._seats[position] for position in sorted({self._positions[seat.task] for seat in seats})]

    @cached_property
    def owners(self) -> dict[str, str]:
        """Task with data, and its slot as 'slot 3' -> their node."""
        return {name: seat.node for seat in self._seats if seat.slot >= 0 for name in (seat.task, f"slot {seat.slot}")}


def kind_of(role: str, group: str) -> str:
    """Name of the tasks of a role that have the model of a group; the role's for the job's model."""
    return f"{role}/{group}" if group else role


class Seat(Struct):
    """One task and its place: a row of the placement table, and the state of its moves."""

    task: Task
    role: Word
    slot: Label
    node: IdOrNone
    site: IdOrNone
    tier: Word
    stateful: bool = False
    parent: TaskOrNone = ""
    home: tuple[Word, Word] = ("", "")
    """(site, tier) to which the head of a cluster belongs; ('', '') for other tasks."""
    layer: Whole = 0
    """Layer of the head of a cluster; 1 is the lowest, 0 for other tasks."""
    index: Whole = 0
    """Number of a free task in its role."""
    heir: bool = False
    """A peer of its site takes this task with data over if its node leaves, or is gone for good."""
    incarnation: Whole = 0
    """Incarnation of the worker that runs the task; 0 = not live."""
    since: Whole = 0
    """View in which the last instance went live."""
    last: tuple[IdOrNone, Whole] = ("", 0)
    """(node, incarnation) of the last live instance; if the same one comes back, the instance is not new."""
    wanted: IdOrNone = ""
    """A better node, to which the task moves in order; '' for none."""
    successor: IdOrNone = ""
    """The node that is prepared to take the task in an orderly move; '' for none."""
    fetch: IdOrNone = ""
    """The node with the task's newest Save, after the task was moved away from its Saves."""
    fetched: bool = False
    """The task runs at its new place, so that the next view drops `fetch`."""
    away_since: Finite | None = None
    """Time since which its node is gone."""
    live_link: NodeLink = NodeLink()
    """Link of its node when this instance went live. Later figures would raise the view each time."""
    examples: Whole = 0
    """Training rows of its slot, as the first node told that had it; 0: unknown."""
    class_counts: ClassCounts = ()
    """These rows by label, as its node told; (): unknown."""
    live_at: Finite = 0.0
    """Time at which its last instance went live."""
    gone_since: Finite | None = None
    """Time since which no worker is known to run a live task with data. It stays live for a while, because its update may still come."""
    leaves_in: Whole | None = None
    """Round of a live task with data when its node began to drain."""
    why_left: Text = ""
    """Why its last instance ceased to be live, for a person; '' while one is live."""
    model: Word | UnsetType = UNSET
    """See Peer.model."""
    roams: bool = False
    """Its slot is bound to no data, so that the task moves as a free one does, among the nodes that `nodes.select` admits."""
    empty: bool = False
    """Its node has reported that the Learner has no examples, so no update is expected."""

    @property
    def kind(self) -> str:
        """Key of its memory in Job.needs."""
        return kind_of(self.role, self.model or "")

    @property
    def movable(self) -> bool:
        """Whether the task has no data that binds it to its node."""
        return self.slot < 0 or self.roams

    @property
    def bound(self) -> Literal["slot", "free", "tree"]:
        """Binding of the task's role (see fog_learning.core.method.Role)."""
        return "slot" if self.slot >= 0 else "tree" if self.home[0] else "free"

    @property
    def ran(self) -> bool:
        return self.last[1] > 0

    @property
    def nodes(self) -> list[str]:
        """Nodes that the seat names: its own, its successor, the source of its Save, and that of its last instance."""
        return [node for node in (self.node, self.successor, self.fetch, self.last[0]) if node]

    @property
    def at_rest(self) -> bool:
        """Whether this is a live task with data and without a timer: only news of its own node can change the seat."""
        timed = self.away_since is not None or self.gone_since is not None or self.leaves_in is not None
        return self.slot >= 0 and self.incarnation > 0 and not timed and not self.fetch and not self.successor

    def peer(self) -> Peer:
        return Peer(
            task=self.task,
            role=self.role,
            slot=self.slot,
            node=self.node,
            site=self.site,
            tier=self.tier,
            incarnation=self.incarnation,
            since=self.since,
            parent=self.parent,
            layer=self.layer,
            link=self.live_link,
            examples=self.examples,
            model=self.model,
        )
