"""The coordinator's handlers for operators' requests to list, add and revoke devices (ADR 34).

Like a node, it has a *record* of what operators have set for it: the tier "thing" (the smallest kind of machine), its
site, and the right "infer".
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.ids import COORDINATOR
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.devices import DeviceInfo, DeviceList
from fog_common.wire.api.requests import AddDevices, RevokeDevices
from fog_coordinator.core import Core

MAX_DEVICES: Final = 50_000
"""With the longest names, this many devices take 3.3 MB of the message that tells a node what to run."""


def list_devices(core: Core) -> DeviceList:
    """List the inference clients: all devices, and the nodes that have the right "infer"."""
    return _device_list(core, core.node_table.records.inference_clients())


def add_devices(core: Core, now: float, user: str, request: AddDevices) -> DeviceList:
    """Add all the devices, or none if one is refused. A known device regains its right, at the requested site."""
    records = core.node_table.records
    record = NodeRecord("thing", request.site, device=True)
    for name in request.devices:
        if name in (user, COORDINATOR) or name in core.operators:
            raise ConfigError(
                f"device {name!r} is the user of an operator or of the coordinator; a device needs a name of its own"
            )
        if reason := core.revocations.refusal(name):
            raise Refused(reason)
        old_record = records.get(name)
        is_node = not old_record.device if old_record else core.node_table.get(name) is not None
        if is_node:
            raise ConfigError(f"{name!r} is a node; `fogctl node set {name} --right infer` lets it send requests")
    if (count := len({*records.inference_clients(), *request.devices})) > MAX_DEVICES:
        raise Refused(
            f"a fleet has at most {MAX_DEVICES} devices, these would make {count}; `fogctl node rm` forgets one"
        )
    for name in request.devices:
        if records.get(name) != record:
            core.admit_node(now, name, record)  # stores the record
    return _device_list(core, request.devices)


def revoke_devices(core: Core, now: float, request: RevokeDevices) -> DeviceList:
    """Take the right "infer" from all the devices, or from none if one is unknown.

    Their records are kept, because they override those in the configuration.
    """
    records = core.node_table.records
    if unknown := [name for name in request.devices if name not in records]:
        raise ConfigError(f"device {unknown[0]!r} has no record; `fogctl device list` shows the devices")
    for name in request.devices:
        if (record := records.get(name)) is not None and "infer" in record.effective_rights:
            other_rights = tuple(right for right in record.effective_rights if right != "infer")
            core.admit_node(now, name, replace(record, rights=other_rights))  # overwrites the record
    return _device_list(core, request.devices)


def _device_list(core: Core, names: Iterable[str]) -> DeviceList:
    """Describe the named devices. `unreached` lists the offline nodes of serving jobs, which learn of a change later.

    A node belongs to a serving job if it has memory reserved for one (`reserved_bytes`).
    """
    records = ((name, core.node_table.records.get(name)) for name in sorted(set(names)))
    return DeviceList(
        devices=tuple(
            DeviceInfo(name=name, site=record.site, infer="infer" in record.effective_rights, node=not record.device)
            for name, record in records
            if record
        ),
        unreached=tuple(node.node for node in core.node_table if node.reserved_bytes and not node.online),
    )
