"""The `identity:` section of every configuration file."""

from __future__ import annotations

from fog_common.wire.types import StrictStruct


class IdentityConfig(StrictStruct):
    """The PEM files by which the coordinator, nodes and operators recognise each other, whichever broker they use."""

    ca: str
    """A PEM file with the certificate of the fleet's CA. Relative paths in this section start at the folder
    of the configuration file."""
    certificate: str
    """A PEM file with this member's certificate, issued by that CA."""
    key: str
    """A PEM file with the private key for `certificate`."""
