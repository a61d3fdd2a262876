"""The seats of a job by task and by node, so that a node's message costs the same in a job of any size. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property

from fog_coordinator.state.seats import Seat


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
