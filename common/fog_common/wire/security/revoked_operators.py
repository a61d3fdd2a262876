"""The signed list of revoked operators, which the coordinator gives to every node that has a certificate.

The coordinator passes on no query of a revoked operator. The list stops a broker that makes such queries up. Names are
only ever added, so a node needs no version number to refuse an old list.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.types import CertificateBytes, FleetItemsBy, Text


class RevokedOperators(Struct, frozen=True):
    revoked_by: FleetItemsBy[Id, Text]
    """For each revoked operator, the one who has revoked it."""
    certificate: CertificateBytes
    """The coordinator's certificate."""
    signature: Annotated[bytes, Meta(max_length=128)]
