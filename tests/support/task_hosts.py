"""What `schedules` knows of each task of a run, and how often what goes wrong."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.machine import Command, Finish, Machine, Peer, RollBack, RoundRecord, RunOp, Send


@dataclass(frozen=True)
class FaultRates:
    """How often what goes wrong; probabilities per action unless said otherwise."""

    duplicate: float = 0.1
    early_timer: float = 0.02
    lost_timer: float = 0.0
    crashes: int = 0
    """Kills of a task, at most; it comes back after a while."""
    leaves: int = 0
    """Tasks of data nodes that go for good, at most."""
    absent: tuple[str, ...] = ()
    """Tasks that come only later."""
    never_killed: tuple[str, ...] = ()
    """Tasks that are never killed."""


@dataclass
class InFlightMessage:
    sender: str
    incarnation: int
    to: str
    message: Any
    latest: bool
    view: int | None = None
    """Not None: the sender is dead, this was the view of its last word."""
    due_at: float = 0.0
    """Time at which the bytes leave, if no other task brings them before."""


@dataclass
class TaskHost:
    """One task and the little host around it."""

    peer: Peer
    machine: Machine | None = None
    view: int = 0
    clock_origin: float = 0.0
    timer_at: float | None = None
    timer_lost: bool = False
    ops: deque[RunOp] = field(default_factory=deque)
    view_changes: deque[tuple[int, tuple[Peer, ...], tuple[Peer, ...]]] = field(default_factory=deque)
    pending_checkpoints: deque[CheckpointRecord] = field(default_factory=deque)
    records: list[CheckpointRecord] = field(default_factory=list)
    held_commands: list[tuple[int, Command]] = field(default_factory=list)
    checkpoint_counts: tuple[int, int] = (0, 0)
    spooled_sends: list[Send] = field(default_factory=list)
    values: dict[str, Any] = field(default_factory=dict)
    blobs: set[str] = field(default_factory=set)
    finished: Finish | None = None
    start_count: int = 0
    history: list[RoundRecord] = field(default_factory=list)
    """Rounds that it closed."""
    histories: dict[int, list[RoundRecord]] = field(default_factory=dict)
    """The same at each Save, by label."""
    pending_rollback: RollBack | None = None
    """The Rewind that the machine has just returned."""
