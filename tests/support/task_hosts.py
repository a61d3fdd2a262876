"""The state of `support.schedules`, which runs a job's tasks (state machines) under random faults for tests.

An op is a tensor computation that a task requests by name. The view is the version number of the list of live tasks,
and a task's incarnation tells its restarts apart. A checkpoint's label is its round or step number.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.machine import Command, Finish, Machine, Peer, RollBack, RoundRecord, RunOp, Send


@dataclass(frozen=True)
class FaultRates:
    """The faults of a run. The floats are probabilities: per delivery, per action and per due timer, in that order."""

    duplicate: float = 0.1
    early_timer: float = 0.02
    lost_timer: float = 0.0
    crashes: int = 0
    """The maximum number of times that a task is killed and comes back."""
    leaves: int = 0
    """The maximum number of tasks with data that leave for good."""
    absent: tuple[str, ...] = ()
    """The tasks that join only after the start."""
    never_killed: tuple[str, ...] = ()


@dataclass
class InFlightMessage:
    sender: str
    incarnation: int
    to: str
    message: Any
    latest: bool
    """Whether it was sent to replace earlier messages of its type to the same task."""
    view: int | None = None
    """The sender's view when it died, or None while it is alive."""
    due_at: float = 0.0
    """The time until which it is held back, unless the receiver gets its tensors from another task first."""


@dataclass
class TaskHost:
    """One task, and the state of the runtime that carries out its commands."""

    peer: Peer
    machine: Machine | None = None
    view: int = 0
    clock_origin: float = 0.0
    timer_at: float | None = None
    timer_lost: bool = False
    ops: deque[RunOp] = field(default_factory=deque)
    view_changes: deque[tuple[int, tuple[Peer, ...], tuple[Peer, ...]]] = field(default_factory=deque)
    """(view, tasks that left, tasks that joined) for each change that the task has yet to learn of."""
    pending_checkpoints: deque[CheckpointRecord] = field(default_factory=deque)
    records: list[CheckpointRecord] = field(default_factory=list)
    """The checkpoints that are on disk, oldest first."""
    held_commands: list[tuple[int, Command]] = field(default_factory=list)
    """(number of checkpoints that must be on disk first, command) for each command that waits."""
    checkpoint_counts: tuple[int, int] = (0, 0)
    """(checkpoints taken, checkpoints written to disk) since the task last started."""
    spooled_sends: list[Send] = field(default_factory=list)
    """The messages that it keeps in order to send them again."""
    values: dict[str, Any] = field(default_factory=dict)
    """The outputs of ops that are in memory, by name."""
    blobs: set[str] = field(default_factory=set)
    """The digests of the encoded values that it holds."""
    finished: Finish | None = None
    start_count: int = 0
    history: list[RoundRecord] = field(default_factory=list)
    """The rounds that it has closed."""
    histories: dict[int, list[RoundRecord]] = field(default_factory=dict)
    """The `history` at each checkpoint, by label."""
    pending_rollback: RollBack | None = None
    """The `RollBack` command that the machine has just returned."""
