"""The keys and secret randomness that a node passes to computations such as those of secure aggregation.

An op gets them as an input only if it is declared with `Op.secrets`.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from fog_common.identity.interfaces import IdentityKeys


class NodeSecrets(Struct, frozen=True):
    """The node's keys, its source of secret randomness, and the settings that go with them."""

    job: str
    """Identifies this run of the job. It is the same on all of the job's nodes."""
    random_bytes: Callable[[int], bytes]
    """Returns the given number of secret bytes. In the simulator they are derived from the seed."""
    keys: IdentityKeys | None = None
    """The node's identity keys, or None if the job's messages are not sealed (encrypted end to end)."""
    has_aes_instructions: bool = True
    max_row_share: float | None = None
    """The largest share of all training examples in a secure aggregation that may be this node's, or None for no limit.

    The sum would hardly hide an update with a larger share.
    """
