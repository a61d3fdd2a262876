"""The coordinator's files that one peer may read. Pure."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from fog_common.identity.roles import Holder


class FileGrant(NamedTuple):
    digests: Collection[str] = ()
    holder: Holder | None = None
    """Of the peer's certificate, for which the pieces are sealed."""
    unsealed: Collection[str] = ()
    """Those of the digests that a job names which began unsealed: they go to a node without a certificate, too."""
