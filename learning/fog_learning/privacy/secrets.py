"""What an op with `Op.secrets` gets from its node. Pure."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from fog_common.identity.interfaces import IdentityKeys


class NodeSecrets(Struct, frozen=True):
    job: str
    """Names this run of the job, the same on all of its nodes."""
    random_bytes: Callable[[int], bytes]
    """Returns so many secret bytes. In the simulator they follow from the seed."""
    keys: IdentityKeys | None = None
    """None in a job that is not sealed."""
    has_aes_instructions: bool = True
    """The processor has instructions for AES."""
    max_row_share: float | None = None
    """The limit in its policy on its share of the rows in a secure sum."""
