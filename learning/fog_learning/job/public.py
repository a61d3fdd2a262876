"""The key `data.public`: rows without labels that all nodes have."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common.ids import Id


class PublicData(Struct, frozen=True, forbid_unknown_fields=True):
    """The same rows on every node with data. No job sends them, and their labels are not used."""

    rows: Annotated[int, Meta(ge=1)]
    """The number of public examples. They are drawn with the job's seed."""
    name: Id | None = None
    """A separate data set that every node has, which is required with `data.local`. If it is left out, the examples are taken out of `data.name`
    before that is partitioned."""
