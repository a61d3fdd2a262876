"""The `identity:` section of every configuration file."""

from __future__ import annotations

from msgspec import Struct


class IdentityConfig(Struct, frozen=True, forbid_unknown_fields=True):
    """PEM files by which members of a fleet know each other, whichever broker is between them. Relative paths are beside the configuration."""

    ca: str
    """Certificate of the fleet's CA."""
    certificate: str
    key: str
