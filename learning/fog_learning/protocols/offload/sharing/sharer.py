"""The side of a trainer: it gives a sample of its rows once, and trains on those of others, too. A part of the trainer's state."""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RunOp,
    Send,
    Started,
)
from fog_learning.protocols.offload.sharing.messages import RowSample, SharedRowSet

KEEPER_ROLE: Final = "keeper"
"""Role of the task that keeps the rows."""


class SampleSharer(Struct):
    slot: int
    keeper: str = ""
    keeper_view: int = field(default=0, name="since")
    """View in which the keeper was placed."""
    set_number: int = field(default=0, name="number")
    """Of its newest set here; 0: none."""
    shared_rows: Ref | None = field(default=None, name="rows")
    """Of others, from this keeper or one before it."""
    unchecked_set: SharedRowSet | None = field(default=None, name="unchecked")
    """A newer set, whose rows are being looked at."""
    own_sample: RowSample | None = field(default=None, name="given")

    def step(self, event: Event) -> list[Command]:
        match event:
            case Started(roster) | Restored(_, roster):
                self.unchecked_set = None
                return [command for peer in roster for command in self._track_keeper(peer)]
            case Joined(peer):
                return self._track_keeper(peer)
            case OpCompleted(("sampled", keeper), refs):
                self.own_sample = RowSample(self.slot, refs["rows"], refs["labels"])
                return [Send(str(keeper), self.own_sample)]
            case Delivered(sender, SharedRowSet() as message):
                return self._check_set(message) if sender == self.keeper else [ReportMetric("updates", 1, "bad")]
            case OpCompleted(("looked at", name)) if self.unchecked_set is not None and name == self._set_id(
                self.unchecked_set
            ):
                self.set_number, self.shared_rows, self.unchecked_set = (
                    self.unchecked_set.set_number,
                    self.unchecked_set.rows,
                    None,
                )
            case OpFailed(("looked at", name)):
                if self.unchecked_set is not None and name == self._set_id(self.unchecked_set):
                    self.unchecked_set = None
                return [ReportMetric("updates", 1, "bad")]
        return []

    def training_inputs(self) -> dict[str, Ref]:
        """The rows of others, as the op `train` takes them."""
        return {} if self.shared_rows is None else {"shared": self.shared_rows}

    def _check_set(self, message: SharedRowSet) -> list[Command]:
        if message.set_number <= (self.set_number if self.unchecked_set is None else self.unchecked_set.set_number):
            return []
        self.unchecked_set = message
        return [
            RunOp(
                "check_samples",
                {"rows": message.rows},
                ("looked at", self._set_id(message)),
                {"owners": message.owners.bits().hex()},
            )
        ]

    def _track_keeper(self, peer: Peer) -> list[Command]:
        """A keeper that begins anew needs the rows again, and counts its sets from 1."""
        if peer.role != KEEPER_ROLE:
            return []
        if peer.since != self.keeper_view:
            self.keeper_view, self.set_number, self.unchecked_set = peer.since, 0, None
        self.keeper = peer.task
        if self.own_sample is not None:
            return [Send(peer.task, self.own_sample)]
        return [RunOp("sample_rows", {}, ("sampled", peer.task), {"slot": self.slot})]

    def _set_id(self, message: SharedRowSet) -> str:
        return f"{self.keeper_view}.{message.set_number}"
