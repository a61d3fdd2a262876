"""A one-time key as the journal has it: without its secret. Pure."""

from __future__ import annotations

import msgspec
from msgspec import Struct

from fog_common.ids import Id
from fog_common.wire.types import Finite, ShortBytes, Text, Tier, Word
from fog_coordinator.state.effects import Row


class EnrolTicket(Struct, frozen=True):
    """A node has at most one."""

    node: Id
    tier: Tier
    site: Id
    token: Word
    """Of the operator's question, which may come again."""
    salt: Text
    """The secret follows from this and the coordinator's private key."""
    made_at: Finite
    expires_at: Finite
    used_by: ShortBytes = b""
    """The public key for which it was spent."""
    closed: bool = False
    """The node has stored its certificate, or the time is over: the broker needs no user for it."""
    offset_s: Finite = 0.0
    """The wall clock minus the times above, when they were set."""

    def row(self) -> Row:
        return Row("tickets", (self.node,), msgspec.msgpack.encode(self))


def decode_ticket(body: bytes) -> EnrolTicket:
    return msgspec.msgpack.decode(body, type=EnrolTicket)
