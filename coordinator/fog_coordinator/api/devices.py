"""The verbs about devices, which are records of users that run no agent (ADR 34). Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.ids import COORDINATOR
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.devices import DeviceList, DeviceShown
from fog_common.wire.api.requests import AddDevices, RevokeDevices
from fog_coordinator.core import Core

MOST_DEVICES: Final = 50_000
"""With the longest names their table takes 3.3 MB of a Desired."""


def list_devices(core: Core) -> DeviceList:
    return _shown(core, core.registry.records.askers())


def add_devices(core: Core, now: float, user: str, question: AddDevices) -> DeviceList:
    """All of them or none. A device that is known gets its right back, at this site."""
    records, record = core.registry.records, NodeRecord("thing", question.site, device=True)
    for name in question.devices:
        if name in (user, COORDINATOR) or name in core.operators:
            raise ConfigError(f"device {name!r} is the user of an operator or of the coordinator; a device needs a name of its own")
        if why := core.revocations.refusal(name):
            raise Refused(why)
        old = records.get(name)
        if (old is not None and not old.device) or (old is None and core.registry.get(name) is not None):
            raise ConfigError(f"{name!r} is a node; `fogctl node set {name} --right infer` lets it send requests")
    if (count := len({*records.askers(), *question.devices})) > MOST_DEVICES:
        raise Refused(f"a fleet has at most {MOST_DEVICES} devices, these would make {count}; `fogctl node rm` forgets one")
    for name in question.devices:
        if records.get(name) != record:
            core.admit(now, name, record)
    return _shown(core, question.devices)


def revoke_devices(core: Core, now: float, question: RevokeDevices) -> DeviceList:
    """All of them or none. The records stay: they win over those of the configuration."""
    records = core.registry.records
    if unknown := [name for name in question.devices if name not in records]:
        raise ConfigError(f"device {unknown[0]!r} has no record; `fogctl device list` shows the devices")
    for name in question.devices:
        if (record := records.get(name)) is not None and "infer" in record.allowed:
            core.admit(now, name, replace(record, rights=tuple(right for right in record.allowed if right != "infer")))
    return _shown(core, question.devices)


def _shown(core: Core, names: Iterable[str]) -> DeviceList:
    records = ((name, core.registry.records.get(name)) for name in sorted(set(names)))
    return DeviceList(
        devices=tuple(DeviceShown(name=name, site=each.site, infer="infer" in each.allowed, node=not each.device) for name, each in records if each),
        unreached=tuple(node.node for node in core.registry if node.reserved and not node.online),
    )
