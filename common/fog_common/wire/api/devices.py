"""The coordinator's replies about devices: MQTT clients that run no agent, and send requests to served models."""

from __future__ import annotations

from msgspec import Struct


class DeviceInfo(Struct, frozen=True, kw_only=True):
    """A user of the broker that may send inference requests as plain MQTT messages, or once could."""

    name: str
    site: str
    """The local network that the user is in."""
    infer: bool
    """Whether the user has the right `infer`, which allows such requests. It is false after a revocation."""
    node: bool
    """The user is a node with that right."""


class DeviceList(Struct, frozen=True, kw_only=True):
    devices: tuple[DeviceInfo, ...]
    unreached: tuple[str, ...]
    """The nodes of serving jobs that are not online. They receive the changed list of devices when they are back."""
