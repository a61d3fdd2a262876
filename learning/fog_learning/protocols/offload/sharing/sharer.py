"""The side of a trainer: it gives a sample of its rows once, and trains on those of others, too. A part of the trainer's state."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Joined, Measure, Peer, Ran, Ref, Rewound, Run, Send, Started
from fog_learning.protocols.offload.sharing.messages import GivenRows, SharedSet

KEEPER: Final = "keeper"
"""Role of the task that keeps the rows."""


class SampleSharer(Struct):
    slot: int
    keeper: str = ""
    since: int = 0
    """View in which the keeper was placed."""
    number: int = 0
    """Of its newest set here; 0: none."""
    rows: Ref | None = None
    """Of others, from this keeper or one before it."""
    unchecked: SharedSet | None = None
    """A newer set, whose rows are being looked at."""
    given: GivenRows | None = None

    def step(self, event: Event) -> list[Command]:
        match event:
            case Started(roster) | Rewound(_, roster):
                self.unchecked = None
                return [command for peer in roster for command in self._meet(peer)]
            case Joined(peer):
                return self._meet(peer)
            case Ran(("sampled", keeper), refs):
                self.given = GivenRows(self.slot, refs["rows"], refs["labels"])
                return [Send(str(keeper), self.given)]
            case Delivered(sender, SharedSet() as message):
                return self._look_at(message) if sender == self.keeper else [Measure("updates", 1, "bad")]
            case Ran(("looked at", name)) if self.unchecked is not None and name == self._name(self.unchecked):
                self.number, self.rows, self.unchecked = self.unchecked.number, self.unchecked.rows, None
            case Failed(("looked at", name)):
                if self.unchecked is not None and name == self._name(self.unchecked):
                    self.unchecked = None
                return [Measure("updates", 1, "bad")]
        return []

    def refs(self) -> dict[str, Ref]:
        """The rows of others, as the op `train` takes them."""
        return {} if self.rows is None else {"shared": self.rows}

    def _look_at(self, message: SharedSet) -> list[Command]:
        if message.number <= (self.number if self.unchecked is None else self.unchecked.number):
            return []
        self.unchecked = message
        return [Run("check_samples", {"rows": message.rows}, ("looked at", self._name(message)), {"owners": message.owners.bits().hex()})]

    def _meet(self, peer: Peer) -> list[Command]:
        """A keeper that begins anew needs the rows again, and counts its sets from 1."""
        if peer.role != KEEPER:
            return []
        if peer.since != self.since:
            self.since, self.number, self.unchecked = peer.since, 0, None
        self.keeper = peer.task
        if self.given is not None:
            return [Send(peer.task, self.given)]
        return [Run("sample_rows", {}, ("sampled", peer.task), {"slot": self.slot})]

    def _name(self, message: SharedSet) -> str:
        return f"{self.since}.{message.number}"
