"""The trainer's side of row sharing, in which each trainer gives a sample of its training rows to the others.

An op's result comes back with the tag of its request: "sampled" for drawing the sample, and "looked at" for validating
received rows.
"""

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
    Restored,
    RunOp,
    Send,
    Started,
)
from fog_learning.protocols.offload.sharing.messages import RowSample, SharedRowSet
from fog_learning.protocols.rounds.op_inputs import present_refs
from fog_learning.protocols.rounds.reports import BAD_UPDATE

KEEPER_ROLE: Final = "keeper"
"""The role of the keeper, the task that collects the trainers' samples and passes them on."""


class SampleSharer(Struct):
    """The part of a trainer's state that sends a sample of its rows to the keeper and receives those of others.

    The sample is drawn once, and sent again whenever a keeper joins. The keeper answers with numbered sets of shared
    rows. A set is validated before it replaces the previous one in training.
    """

    slot: int
    keeper: str = ""
    keeper_view: int = field(default=0, name="since")
    """The version of the job's assignment of tasks to nodes in which the keeper got its node (`Peer.since`). It changes
    when the keeper moves, and so tells a new keeper from the old one.
    """
    set_number: int = field(default=0, name="number")
    """The number of the newest set accepted from this keeper, or 0 if there is none."""
    shared_rows: Ref | None = field(default=None, name="rows")
    """The rows of other nodes, from this keeper or an earlier one."""
    unchecked_set: SharedRowSet | None = field(default=None, name="unchecked")
    """A newer set, whose rows are being validated."""
    own_sample: RowSample | None = field(default=None, name="given")

    def step(self, event: Event) -> list[Command]:
        """Handle an event. A refused set is counted in the metric "updates", with the reason "bad"."""
        match event:
            case Started(roster) | Restored(_, roster):  # the roster lists the running tasks
                self.unchecked_set = None
                return [command for peer in roster for command in self._track_keeper(peer)]
            case Joined(peer):
                return self._track_keeper(peer)
            case OpCompleted(("sampled", keeper), refs):
                self.own_sample = RowSample(self.slot, refs["rows"], refs["labels"])
                return [Send(str(keeper), self.own_sample)]
            case Delivered(sender, SharedRowSet() as message):
                return self._check_set(message) if sender == self.keeper else [BAD_UPDATE]
            case OpCompleted(("looked at", set_id)):
                if self.unchecked_set is not None and set_id == self._set_id(self.unchecked_set):
                    self.set_number = self.unchecked_set.set_number
                    self.shared_rows = self.unchecked_set.rows
                    self.unchecked_set = None
            case OpFailed(("looked at", set_id)):
                if self.unchecked_set is not None and set_id == self._set_id(self.unchecked_set):
                    self.unchecked_set = None
                return [BAD_UPDATE]
        return []

    def training_inputs(self) -> dict[str, Ref]:
        """Return the shared rows as inputs for the op `train`."""
        return present_refs(shared=self.shared_rows)

    def _check_set(self, message: SharedRowSet) -> list[Command]:
        newest_number = self.set_number if self.unchecked_set is None else self.unchecked_set.set_number
        if message.set_number <= newest_number:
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
        """Send the sample if the peer is a keeper. A newly placed keeper has no rows, and numbers its sets from 1."""
        if peer.role != KEEPER_ROLE:
            return []
        if peer.since != self.keeper_view:
            self.keeper_view = peer.since
            self.set_number = 0
            self.unchecked_set = None
        self.keeper = peer.task
        if self.own_sample is not None:
            return [Send(peer.task, self.own_sample)]
        return [RunOp("sample_rows", {}, ("sampled", peer.task), {"slot": self.slot})]

    def _set_id(self, message: SharedRowSet) -> str:
        return f"{self.keeper_view}.{message.set_number}"
