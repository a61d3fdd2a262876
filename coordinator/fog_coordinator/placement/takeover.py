"""Decides which of the nodes that name one machine watches it, and when it moves (ADR 105). Does no I/O.

A machine stays with its node for as long as that watches it well. A move makes before it breaks: the new node only
tries the machine until it gets answers, and the old one watches until the new one has confirmed that it does.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

from msgspec import Struct

from fog_common.wire.serving.takeover import MachineRole, RoleState
from fog_coordinator.state.serving.machines import SharedMachine

FIRST_PATIENCE_S, MAX_PATIENCE_S = 3.0, 120.0
"""How long another node must have got answers while the machine's own gets none. It doubles with each such move."""
CALM_S: Final = 600.0
"""After so long without such a move, the patience is the first again."""
AWAY, TOO_SLOW, GETS_NOTHING = "is away or leaving", "is too slow", "gets nothing"
"""The reasons for a move, worded to follow the old node's name."""


class Contender(NamedTuple):
    """A node of the job that names the machine."""

    node: str
    state: RoleState | None
    """It is None without a current report."""
    is_ready: bool
    """Whether it can take a machine now."""
    is_lost: bool
    """Whether it is leaving, or has been away for too long to keep a machine."""
    is_too_slow: bool = False


class MachineTimers(Struct):
    unwatched_since: float = inf
    is_overdue: bool = False
    """Whether the other nodes are to try it."""
    ready_since: dict[str, float] = {}
    patience_s: float = FIRST_PATIENCE_S
    moved_at: float = -inf


class Move(NamedTuple):
    nodes: Sequence[Contender]
    """Those that may take the machine."""
    reason: str


def next_move(
    now: float, machine: SharedMachine, contenders: Mapping[str, Contender], timers: MachineTimers, start_s: float
) -> Move | None:
    """`start_s` is how long a node may take until it has the first answers."""
    holder = contenders.get(machine.node)
    others = [each for each in contenders.values() if each.is_ready and each.node != machine.node]
    timers.ready_since = {
        each.node: timers.ready_since.get(each.node, now) for each in others if each.state in ("ready", "watching")
    }
    if holder is None or holder.is_lost:
        return Move(others, AWAY)
    if holder.state in ("watching", "ready"):
        timers.unwatched_since, timers.is_overdue = inf, False
        untried = [each for each in others if each.node not in machine.too_slow and each.state != "down"]
        return Move(untried, TOO_SLOW) if holder.is_too_slow else None
    if holder.state is None and not holder.is_ready:
        return None
    timers.unwatched_since = min(timers.unwatched_since, now)
    timers.is_overdue |= holder.state == "down" or now >= timers.unwatched_since + start_s
    if now >= timers.moved_at + CALM_S:
        timers.patience_s = FIRST_PATIENCE_S
    proven = [each for each in others if now >= timers.ready_since.get(each.node, inf) + timers.patience_s]
    if not (timers.is_overdue and proven):
        return None
    timers.moved_at, timers.patience_s = now, min(2 * timers.patience_s, MAX_PATIENCE_S)
    return Move(proven, GETS_NOTHING)


def best_of(machine: SharedMachine, nodes: Sequence[Contender], rank: Callable[[str], tuple[float, ...]]) -> str:
    """A node that has answers goes first, and one that has failed the machine last."""
    return min(
        nodes,
        key=lambda each: (
            each.state not in ("watching", "ready"),
            each.state == "down",
            each.node in machine.too_slow,
            rank(each.node),
            each.node,
        ),
    ).node


def roles_of(machine: SharedMachine, contenders: Mapping[str, Contender], is_overdue: bool) -> dict[str, MachineRole]:
    """Return the next roles, given the present ones and the node that is to watch."""
    holder = contenders[machine.node]
    is_confirmed = holder.state == "watching" and machine.roles.get(holder.node) == "watch"
    # Nothing is known of a node that is cut off, so it stays a watcher until another one is.
    watchers = [
        each
        for each in contenders.values()
        if each is not holder
        and not is_confirmed
        and machine.roles.get(each.node, "watch" if each.state == "watching" else None) == "watch"
        and (each.state in ("watching", None) or not is_overdue)
    ]
    roles: dict[str, MachineRole] = {
        each.node: "watch" if each in watchers else "try" if is_overdue and each.is_ready else "stand_by"
        for each in contenders.values()
    }
    is_relieving = any(each.state == "watching" for each in watchers) and holder.state not in ("ready", "watching")
    return roles | {holder.node: "try" if is_relieving else "watch"}
