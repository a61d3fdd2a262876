"""Replies about the users that may send inference requests as plain MQTT messages."""

from __future__ import annotations

from msgspec import Struct


class DeviceInfo(Struct, frozen=True, kw_only=True):
    name: str
    site: str
    infer: bool
    """Whether the user has the right `infer`. It is false after a revocation."""
    node: bool
    """The user is a node with that right."""


class DeviceList(Struct, frozen=True, kw_only=True):
    devices: tuple[DeviceInfo, ...]
    unreached: tuple[str, ...]
    """The nodes of serving jobs that are not online. They receive the change when they are back."""
