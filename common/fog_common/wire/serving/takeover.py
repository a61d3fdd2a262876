"""How the nodes that name one machine are told which of them watches it, and what they report of it (ADR 105)."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.types import ItemsBy, ShortStr

MAX_PLACED_MACHINES: Final = 512
"""Of one source on one node."""

MachineRole = Literal["watch", "try", "stand_by"]
"""A node that tries a machine runs the model on it, but publishes and reports nothing of the answers."""
RoleState = Literal["watching", "ready", "connecting", "standing_by", "down"]
"""`ready` is a try that gets answers. A node that stands by is `down` if it knows that it could not watch."""

MachineRoles = ItemsBy[Id, Annotated[dict[ShortStr, MachineRole], Meta(max_length=MAX_PLACED_MACHINES)]]
"""By source and machine. A node watches any machine that has no role."""
RoleStates = ItemsBy[Id, Annotated[dict[ShortStr, RoleState], Meta(max_length=MAX_PLACED_MACHINES)]]


class NamedSource(Struct, frozen=True, array_like=True):
    """A source whose machines the node's owner has named. Equal ones in a site read the same machines."""

    machine: ShortStr = ""
    """It is empty if a placeholder names them."""
    origin: ShortStr = ""
    """With a placeholder, a digest of the broker's address and the filters."""
