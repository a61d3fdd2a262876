"""What a job serves, as the journal has it. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.inputs import Scale
from fog_common.wire.serving import Export, Release
from fog_common.wire.types import MANY, Whole


class ServedVersion(Struct, frozen=True):
    """A version of a model in one precision, with all that nodes are told of it."""

    version: Whole
    export: Export
    scales: Annotated[dict[Id, Scale], Meta(max_length=MANY)] = {}
    """Node -> its numbers, for `Signature.own_scale`."""
    adopted_view: Whole = 0
    """View of the node's table from which it was taken over; 0: it is of the registry."""

    def fits(self, node: str) -> bool:
        """Whether the scale of the node's rows is known."""
        return not self.export.signature.own_scale or node in self.scales

    def release(self, node: str) -> Release:
        """The version as one node is told it: with no numbers of another node."""
        return Release(self.version, self.export, self.scales.get(node))


class Serving(Struct):
    model: Id
    active: ServedVersion

    @property
    def held(self) -> tuple[ServedVersion, ...]:
        """Versions that any node is to have loaded."""
        return (self.active,)
