"""Which node of a serving job watches each machine that several of them name, as the journal has it (ADR 105)."""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple

from msgspec import Struct

from fog_common.ids import Id
from fog_common.wire.serving.takeover import MachineRole, MachineRoles
from fog_common.wire.types import FleetItems, FleetItemsBy

Ids = FleetItems[Id]


class MachineKey(NamedTuple):
    site: str
    source: str
    name: str


class SharedMachine(Struct, frozen=True, array_like=True):
    key: MachineKey
    node: Id
    """The one that watches it, or to which it is moving."""
    roles: FleetItemsBy[Id, MachineRole]
    """By node, for all that name it."""
    too_slow: Ids = ()
    """The nodes that have not kept up with it, or could not take it from one that has not."""


class MachinePlacement(Struct, frozen=True, dict=True, omit_defaults=True):
    machines: FleetItems[SharedMachine] = ()
    sources: FleetItemsBy[Id, Ids] = {}
    """By node, the sources whose machines another node may have too."""
    handing_over: Ids = ()
    """The draining nodes that go on serving until others watch their machines."""

    @cached_property
    def by_key(self) -> dict[MachineKey, SharedMachine]:
        return {machine.key: machine for machine in self.machines}

    @cached_property
    def roles(self) -> dict[str, MachineRoles]:
        """By node."""
        roles: dict[str, MachineRoles] = {node: {name: {} for name in names} for node, names in self.sources.items()}
        for machine in self.machines:
            for node, role in machine.roles.items():
                roles[node][machine.key.source][machine.key.name] = role
        return roles
