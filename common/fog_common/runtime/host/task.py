"""One task in a host: its machine, timers, Saves, spool and running ops."""

from __future__ import annotations

import math
from typing import Final

import msgspec

from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.checkpoints.record import Record, decoder_of
from fog_common.runtime.checkpoints.spool import Spool
from fog_common.runtime.effects import Compute
from fog_common.runtime.machine import Cast, Delivered, Event, Finish, Machine, Peer, Ran, Rewind, Send
from fog_common.runtime.personalised_models import Collector, Giver
from fog_common.runtime.serving_events import Requested

LEAST: Final = 2
"""Events between two copies, at least."""
BYTES_PER_EVENT: Final = 256
"""Bytes of a copy that one more event is worth."""
MESSAGE_BYTES: Final = 4 << 20
"""Of messages between two copies, at most, or as many as the copy has."""
_encoder = msgspec.msgpack.Encoder()


class Rollback:
    """The way back to the state before a step that failed: a copy of a machine's state, and the events that came since.

    A machine is a function of its state and its events, so the same events lead to the same state again. The copy is renewed after as many events
    as its size is worth: the cost per event does not grow with the state. It is renewed earlier if the messages among the events are long: they
    come from other nodes, and stay in memory until then.
    """

    def __init__(self, machine: Machine) -> None:
        self._kind = type(machine)
        self._copy(machine)

    def _copy(self, machine: Machine) -> None:
        self._state = _encoder.encode(machine)
        self._events: list[tuple[Event, float]] = []
        self._most = max(LEAST, len(self._state) // BYTES_PER_EVENT)
        self._room = max(MESSAGE_BYTES, len(self._state))

    def took(self, machine: Machine, event: Event, now: float) -> None:
        """The machine has made a step without an error. now: job time of the step."""
        self._events.append((event, now))
        if isinstance(event, (Delivered, Requested)):
            self._room -= len(_encoder.encode(event.message))
        elif isinstance(event, Ran) and event.result is not None:
            self._room -= len(_encoder.encode(event.result))
        if len(self._events) >= self._most or self._room < 0:
            self._copy(machine)

    def machine(self) -> Machine:
        """The machine as it was after the last step that it took."""
        machine: Machine = decoder_of(self._kind).decode(self._state)
        for event, now in self._events:
            machine.step(event, now)
        return machine


class OpenTask:
    def __init__(self, peer: Peer, machine: Machine, zero: float, epoch: int, closed: ClosedRounds, kept: Spool) -> None:
        self.peer = peer
        self.machine = machine
        self.zero = zero
        """Host time at which the task's job time was 0."""
        self.closed = closed
        """Root task only: rounds that the coordinator has not acknowledged."""
        self.past = Rollback(machine)
        self.epoch = epoch
        """Number of this task among all that the host opened; the end of an op of an earlier one is ignored."""
        self.wake_at: float | None = None
        """Job time of the next `Woke`, in seconds."""
        self.saving: list[Record] = []
        """Saves on their way to the disk."""
        self.deferred: Record | None = None
        """Root task only: its newest Save, if that waits in memory for `Program.every_s` to pass."""
        self.held: list[tuple[int, Send | Cast | Finish]] = []
        """(number of the Save that the command waits for, command)"""
        self.saves_begun = 0
        self.saves_done = 0
        self.saved = -1
        """Label of the newest Save begun; -1 before the first."""
        self.result: Finish | None = None
        """Root task only: the Finish, handed in once its Save is safe."""
        self.given: Finish | None = None
        """The same after that, for a coordinator that has lost it."""
        self.collector: Collector | None = None
        """Root task only: takes the machine's place after its Finish, if the nodes have models of their own."""
        self.giver: Giver | None = None
        self.kept = kept
        self.computing: dict[int, Compute] = {}
        """Ops begun and not ended, by serial."""
        self.cancelled: set[int] = set()
        """Serials of ops whose end is not delivered."""
        self.finished = False
        self.stopping = False
        self.why = ""
        self.back: Rewind | None = None
        """The Rewind that the machine has just returned."""

    def job_now(self, now: float) -> float:
        return max(0.0, now - self.zero)

    @property
    def wakes_at(self) -> float | None:
        """Host time of the next `Woke`, rounded up so that the machine never reads a job time just before `wake_at`."""
        if self.wake_at is None:
            return None
        at = self.zero + self.wake_at
        while self.job_now(at) < self.wake_at:
            at = math.nextafter(at, math.inf)
        return at
