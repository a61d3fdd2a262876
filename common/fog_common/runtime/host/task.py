"""What a host, which runs one job's tasks on one node, keeps for each running task.

The clock of a task's machine is *job time*, which is stored in each checkpoint and continues from there after a
restore.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.checkpoints.record import CheckpointRecord, decoder_of
from fog_common.runtime.checkpoints.spool import Spool
from fog_common.runtime.effects import Compute
from fog_common.runtime.machine import (
    Broadcast,
    Delivered,
    Event,
    Finish,
    Machine,
    OpCompleted,
    Peer,
    RollBack,
    RunOp,
    RunOpWithArgument,
    Send,
)
from fog_common.runtime.personalised_models import ModelCollector, ModelProvider
from fog_common.runtime.serving_events import RequestReceived

MIN_EVENTS_PER_SNAPSHOT: Final = 2
"""The fewest events between two snapshots, unless their messages are large."""
BYTES_PER_EVENT: Final = 256
"""For every this many bytes of a snapshot, one more event is logged before the next snapshot."""
MAX_REPLAY_MESSAGE_BYTES: Final = 4 << 20
"""The limit on the logged messages between two snapshots, unless the snapshot itself is larger."""
_encoder = msgspec.msgpack.Encoder()


class ReplayLog:
    """A snapshot of a machine and the events since, from which the state before a failed step can be rebuilt.

    A step is the handling of one event. A machine is deterministic, so replaying the events leads to the same state.
    The number of events between two snapshots is proportional to the snapshot's size, so the cost per event does not
    grow with the state. A snapshot is taken earlier if the logged messages are large, because they come from other
    nodes and stay in memory until then.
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
        """Log a step that has succeeded at the job time `now`."""
        self._events.append((event, now))
        if isinstance(event, (Delivered, RequestReceived)):
            self._free_bytes -= len(_encoder.encode(event.message))
        elif isinstance(event, OpCompleted) and event.result is not None:
            self._free_bytes -= len(_encoder.encode(event.result))
        if len(self._events) >= self._max_events or self._free_bytes < 0:
            self._take_snapshot(machine)

    def rebuild_machine(self) -> Machine:
        """Return the machine as it was after its last successful step."""
        machine: Machine = decoder_of(self._machine_type).decode(self._snapshot)
        for event, now in self._events:
            machine.step(event, now)
        return machine


class RunningTask:
    """One instance of a task on this host. Going back to a checkpoint creates a new one."""

    def __init__(
        self, peer: Peer, machine: Machine, time_origin: float, epoch: int, closed_rounds: ClosedRounds, spool: Spool
    ) -> None:
        self.peer = peer
        """The task's name, role and node."""
        self.machine = machine
        self.time_origin = time_origin
        """The host time at which the task's job time was 0."""
        self.closed_rounds = closed_rounds
        """For the root, the records of completed rounds that the coordinator has not acknowledged."""
        self.replay_log = ReplayLog(machine)
        self.epoch = epoch
        """Numbers this instance among all that the host has started, so that results of earlier ones are ignored."""
        self.wake_at: float | None = None
        """The job time of the next `TimerFired`, in seconds."""
        self.pending_writes: list[CheckpointRecord] = []
        """The checkpoints that are being written."""
        self.deferred_checkpoint: CheckpointRecord | None = None
        """For the root, its newest checkpoint while that waits for the minimum time between two writes to pass."""
        self.held_commands: list[tuple[int, Send | Broadcast | Finish]] = []
        """The commands that wait for a checkpoint, each with the value that `writes_done` must reach first."""
        self.writes_begun = 0
        self.writes_done = 0
        self.checkpoint_label = -1
        """The round or training step of the newest checkpoint whose write has begun, or -1 before the first."""
        self.pending_result: Finish | None = None
        """For the root, the job's result. It goes to the coordinator once the last checkpoint is safe, which means
        replicated to another node, or just written if the job keeps no replica.
        """
        self.submitted_result: Finish | None = None
        """The result after it has gone to the coordinator, kept in case the coordinator loses it."""
        self.collector: ModelCollector | None = None
        """For the root, collects the nodes' personalised models. After `Finish` it gets the task's events."""
        self.model_provider: ModelProvider | None = None
        """For a task that has a personalised model, answers the root's `collector`."""
        self.spool = spool
        """The sent messages that are kept in the task's checkpoints, because they may have to be sent again."""
        self.running_ops: dict[int, Compute] = {}
        """The ops that have been requested and have not ended, by serial number."""
        self.cancelled_ops: set[int] = set()
        """The serial numbers of the ops whose outcome is not to be delivered."""
        self.finished = False
        self.stopping = False
        """For the root, whether the coordinator has told it to end the job early, with its current model."""
        self.failure_reason = ""
        self.pending_rollback: RollBack | None = None
        """The command to go back to an earlier checkpoint, if the machine has just returned one."""

    def compute_for(self, op: RunOp, serial: int) -> Compute:
        further = (op.argument, op.concurrent) if isinstance(op, RunOpWithArgument) else ()
        return Compute(serial, self.peer.task, self.epoch, op.tag, op.op, op.refs, op.numbers, op.into, *further)

    def job_now(self, now: float) -> float:
        return max(0.0, now - self.time_origin)

    @property
    def wake_at_host_time(self) -> float | None:
        """The host time of the next `TimerFired`, rounded up so that the job time is never just short of `wake_at`."""
        if self.wake_at is None:
            return None
        host_time = self.time_origin + self.wake_at
        while self.job_now(host_time) < self.wake_at:
            host_time = math.nextafter(host_time, math.inf)
        return host_time
