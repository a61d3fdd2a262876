"""The users that may send requests for inference as plain messages."""

from __future__ import annotations

from msgspec import Struct


class DeviceInfo(Struct, frozen=True, kw_only=True):
    name: str
    site: str
    infer: bool
    """False: its right was revoked."""
    node: bool
    """The user is a node with that right."""


class DeviceList(Struct, frozen=True, kw_only=True):
    devices: tuple[DeviceInfo, ...]
    unreached: tuple[str, ...]
    """Nodes of serving jobs that are not online; they hear of a change when they are back."""
