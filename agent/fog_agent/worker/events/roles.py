"""Applies the roles that the coordinator has given a source's machines on this node (ADR 105). Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import islice

from fog_agent.sources.base import MachineHealth, machines_of
from fog_common.wire.serving.sources import MAX_MACHINE_CHARS, SourceHealth
from fog_common.wire.serving.takeover import MAX_PLACED_MACHINES, MachineRole, RoleState


class SourceRoles:
    """`by_name` is None unless another node may have the source's machines. `machine` is the source's key.

    The sets have the empty name for that one machine, as its answers do.
    """

    def __init__(self, by_name: Mapping[str, MachineRole] | None = None, machine: str = "") -> None:
        self.by_name = by_name
        self._machine = machine
        roles = {"" if machine else name: role for name, role in (by_name or {}).items() if machine in ("", name)}
        self.watched = frozenset(name for name, role in roles.items() if role == "watch")
        """Without those that no other node names."""
        self.standing_by = frozenset(name for name, role in roles.items() if role == "stand_by")
        self.muted = frozenset(roles.keys() - self.watched)

    def mutes(self, series: str) -> bool:
        return ("" if self._machine else series) in self.muted

    def mutes_all(self, health: SourceHealth) -> bool:
        if self._machine or not self.muted:
            return bool(self.muted)
        return not self.watched and self.muted.issuperset(machines_of(health))

    def states(
        self, health: SourceHealth, answered: Collection[str], heard: Collection[str] | None
    ) -> dict[str, RoleState]:
        """Take the health of all machines. `heard` is None for a source that is closed while it stands by."""
        whole = MachineHealth(health.state)
        machines = {"": whole} if self._machine else machines_of(health)
        states: dict[str, RoleState] = {}
        for name in {*machines, *self.watched, *self.muted}:
            own = machines.get(name, MachineHealth("connecting"))
            if name in self.standing_by:
                can_watch = health.state != "failed" and (heard is None or name in heard)
                states[name] = "standing_by" if can_watch else "down"
            elif health.state == "failed" or own.state in ("silent", "failed"):
                states[name] = "down"
            elif own.state == "live" and (name in answered or (self._machine and answered)):
                states[name] = "ready" if name in self.muted else "watching"
            else:
                states[name] = "connecting"
        named = ((self._machine or name, state) for name, state in sorted(states.items()))
        return dict(islice((each for each in named if len(each[0]) <= MAX_MACHINE_CHARS), MAX_PLACED_MACHINES))
