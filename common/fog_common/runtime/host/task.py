"""One task in a host: its machine, timers, Saves, spool and running ops."""

from __future__ import annotations

import math
from typing import Final

import msgspec

from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.checkpoints.record import CheckpointRecord, decoder_of
from fog_common.runtime.checkpoints.spool import Spool
from fog_common.runtime.effects import Compute
from fog_common.runtime.machine import Broadcast, Delivered, Event, Finish, Machine, OpCompleted, Peer, RollBack, Send
from fog_common.runtime.personalised_models import ModelCollector, ModelProvider
from fog_common.runtime.serving_events import RequestReceived

MIN_EVENTS_PER_SNAPSHOT: Final = 2
"""Events between two copies, at least."""
BYTES_PER_EVENT: Final = 256
"""Bytes of a copy that one more event is worth."""
MAX_REPLAY_MESSAGE_BYTES: Final = 4 << 20
"""Of messages between two copies, at most, or as many as the copy has."""
_encoder = msgspec.msgpack.Encoder()


class ReplayLog:
    """The way back to the state before a step that failed: a copy of a machine's state, and the events that came since.

    A machine is a function of its state and its events, so the same events lead to the same state again. The copy is renewed after as many events
    as its size is worth: the cost per event does not grow with the state. It is renewed earlier if the messages among the events are long: they
    come from other nodes, and stay in memory until then.
    """

    def __init__(self, machine: Machine) -> None:
        self._machine_type = type(machine)
        self._take_snapshot(machine)

    def _take_snapshot(self, machine: Machine) -> None:
        self._snapshot = _encoder.encode(machine)
        self._events: list[tuple[Event, float]] = []
        self._max_events = max(MIN_EVENTS_PER_SNAPSHOT, len(self._snapshot) // BYTES_PER_EVENT)
        self._free_bytes = max(MAX_REPLAY_MESSAGE_BYTES, len(self._snapshot))

    def record_step(self, machine: Machine, event: Event, now: float) -> None:
        """The machine has made a step without an error. now: job time of the step."""
        self._events.append((event, now))
        if isinstance(event, (Delivered, RequestReceived)):
            self._free_bytes -= len(_encoder.encode(event.message))
        elif isinstance(event, OpCompleted) and event.result is not None:
            self._free_bytes -= len(_encoder.encode(event.result))
        if len(self._events) >= self._max_events or self._free_bytes < 0:
            self._take_snapshot(machine)

    def rebuild_machine(self) -> Machine:
        """The machine as it was after the last step that it took."""
        machine: Machine = decoder_of(self._machine_type).decode(self._snapshot)
        for event, now in self._events:
            machine.step(event, now)
        return machine


class RunningTask:
    def __init__(
        self, peer: Peer, machine: Machine, time_origin: float, epoch: int, closed_rounds: ClosedRounds, spool: Spool
    ) -> None:
        self.peer = peer
        self.machine = machine
        self.time_origin = time_origin
        """Host time at which the task's job time was 0."""
        self.closed_rounds = closed_rounds
        """Root task only: rounds that the coordinator has not acknowledged."""
        self.replay_log = ReplayLog(machine)
        self.epoch = epoch
        """Number of this task among all that the host opened; the end of an op of an earlier one is ignored."""
        self.wake_at: float | None = None
        """Job time of the next `TimerFired`, in seconds."""
        self.pending_writes: list[CheckpointRecord] = []
        """Saves on their way to the disk."""
        self.deferred_checkpoint: CheckpointRecord | None = None
        """Root task only: its newest Save, if that waits in memory for `Program.checkpoint_interval_s` to pass."""
        self.held_commands: list[tuple[int, Send | Broadcast | Finish]] = []
        """(number of the Save that the command waits for, command)"""
        self.writes_begun = 0
        self.writes_done = 0
        self.checkpoint_label = -1
        """Label of the newest Save begun; -1 before the first."""
        self.pending_result: Finish | None = None
        """Root task only: the Finish, handed in once its Save is safe."""
        self.submitted_result: Finish | None = None
        """The same after that, for a coordinator that has lost it."""
        self.collector: ModelCollector | None = None
        """Root task only: takes the machine's place after its Finish, if the nodes have models of their own."""
        self.model_provider: ModelProvider | None = None
        self.spool = spool
        self.running_ops: dict[int, Compute] = {}
        """Ops begun and not ended, by serial."""
        self.cancelled_ops: set[int] = set()
        """Serials of ops whose end is not delivered."""
        self.finished = False
        self.stopping = False
        self.failure_reason = ""
        self.pending_rollback: RollBack | None = None
        """The Rewind that the machine has just returned."""

    def job_now(self, now: float) -> float:
        return max(0.0, now - self.time_origin)

    @property
    def wake_at_host_time(self) -> float | None:
        """Host time of the next `TimerFired`, rounded up so that the machine never reads a job time just before `wake_at`."""
        if self.wake_at is None:
            return None
        host_time = self.time_origin + self.wake_at
        while self.job_now(host_time) < self.wake_at:
            host_time = math.nextafter(host_time, math.inf)
        return host_time
