"""The keeper, which collects samples of the trainers' rows and passes them on to all.

The keeper sees other nodes' rows, so it runs only on a node that has the right to see them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Machine,
    OpCompleted,
    OpFailed,
    Ref,
    RunOp,
    Send,
    SetTimer,
    Started,
    TimerFired,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.offload.sharing.messages import RowSample, SharedRowSet, parse_set_name
from fog_learning.protocols.rounds.reports import BAD_UPDATE

INITIAL_TIMEOUT_S: Final = 10.0
"""How long the keeper waits for missing samples. The wait doubles each time that it runs out."""


class StoredSample(Struct, frozen=True):
    """One trainer's shared rows, and in `labels` how many rows of each class that trainer has."""

    rows: Ref
    labels: Ref


class RowKeeper(Machine):
    """Collects a sample of rows from each trainer, and sends each trainer a "set" made of the samples.

    Every sample is validated when it arrives. A new set is made once all live trainers have sent theirs, or when the
    wait for the missing ones times out. A sample that comes later leads to another set, and a trainer that joins is
    sent the newest one.

    The keeper saves no checkpoint, because checkpoints may be copied to other nodes. After a crash it starts empty, and
    the trainers send their samples again.
    """

    trainers: dict[int, str] = field(default_factory=dict)
    """The live trainer of each slot."""
    samples: dict[int, StoredSample] = field(default_factory=dict, name="given")  # `name` is the key when serialised
    """The validated samples, by the slot that sent them."""
    unchecked_samples: dict[int, RowSample] = field(default_factory=dict, name="checked")
    """The samples that are being validated."""
    set_number: int = field(default=0, name="number")
    """The number of the newest set, or 0 before the first."""
    included_slots: tuple[int, ...] = field(default=(), name="united")
    """The slots whose rows are in the newest set."""
    timeout_s: float = field(default=INITIAL_TIMEOUT_S, name="patience")
    deadline_at: float | None = field(default=None, name="due")
    """The job time at which the next set is made even if samples are missing."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self.trainers = {peer.slot: peer.task for peer in roster if peer.slot >= 0}
            case Joined(peer) if peer.slot >= 0:
                self.trainers[peer.slot] = peer.task
                return self._share_rows_op([peer.slot]) if self.set_number else []
            case Left(peer, False) if peer.slot >= 0:  # False: no restarted instance has taken its place
                self.trainers.pop(peer.slot, None)
                return self._make_set_if_ready(now)
            case TimerFired():
                return self._make_set_if_ready(now)
            case Delivered(sender, RowSample(slot, rows, labels) as message):
                if self.trainers.get(slot) != sender:
                    return [BAD_UPDATE]
                if slot in self.samples or slot in self.unchecked_samples:
                    return []
                self.unchecked_samples[slot] = message
                return [
                    RunOp(
                        "check_samples",
                        {"rows": rows, "labels": labels},
                        ("checked", slot),
                        {"owners": Slots.of(slot).bits().hex()},
                    )
                ]
            case OpCompleted(("checked", slot)) if slot in self.unchecked_samples:
                sample = self.unchecked_samples.pop(int(slot))
                self.samples[sample.slot] = StoredSample(sample.rows, sample.labels)
                return self._make_set_if_ready(now)
            case OpFailed(("checked", slot)) if slot in self.unchecked_samples:
                del self.unchecked_samples[int(slot)]
                return [BAD_UPDATE, *self._make_set_if_ready(now)]
            case OpCompleted(("shared", self.set_number), refs):
                return [send for name, ref in refs.items() for send in self._send_set(name, ref)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        """Describe what the keeper is waiting for, for the job's status."""
        missing = tuple(task for slot, task in sorted(self.trainers.items()) if slot not in self.samples)
        if not missing:
            return Waiting("more trainers")
        return Waiting(
            "rows to share",
            len(self.samples),
            len(self.trainers),
            missing,
            until=self.deadline_at,
            then="passes on those that it has",
        )

    def _make_set_if_ready(self, now: float) -> list[Command]:
        """Make a new set once all live trainers have sent their samples, or the wait for them has timed out."""
        slots = tuple(sorted(self.samples))
        if self.unchecked_samples or slots == self.included_slots:
            return []
        if not self.trainers.keys() <= self.samples.keys():
            if self.deadline_at is None:
                self.deadline_at = now + self.timeout_s
                return [SetTimer(self.deadline_at)]
            if now < self.deadline_at:
                return []
            self.timeout_s *= 2
        self.set_number += 1
        self.included_slots = slots
        self.deadline_at = None
        return self._share_rows_op(self.trainers)

    def _share_rows_op(self, receivers: Iterable[int]) -> list[Command]:
        """Return the op that chooses rows of the newest set for these slots, which it is given as a bitmap in hex."""
        receiver_slots = Slots.of(*receivers)
        refs = {f"slot{slot}": self.samples[slot].rows for slot in self.included_slots}
        refs |= {f"labels{slot}": self.samples[slot].labels for slot in receiver_slots if slot in self.samples}
        return [RunOp("share_rows", refs, ("shared", self.set_number), {"to": receiver_slots.bits().hex()})]

    def _send_set(self, name: str, rows: Ref) -> list[Command]:
        """Send one output of `share_rows`. Its name encodes the slots that get it, and those whose rows it holds."""
        receivers, owners = parse_set_name(name)
        message = SharedRowSet(owners, self.set_number, rows)
        # With `latest`, a newer set replaces one that has not been delivered yet.
        return [Send(self.trainers[slot], message, latest=True) for slot in receivers if slot in self.trainers]
