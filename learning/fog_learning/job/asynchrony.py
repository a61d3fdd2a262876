"""The job's section `rounds`: rounds that wait for a number of updates, whichever nodes they come from (docs/methods/async.md)."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import FEW


class Asynchrony(Struct, frozen=True, forbid_unknown_fields=True):
    mode: Literal["async"]
    buffer: Annotated[int, Meta(ge=1, le=FEW)]
    """Updates of a round, each of another node."""
    max_staleness: Annotated[int, Meta(ge=0)] | None = None
    """An update is refused if more rounds than this have closed since the model from which it was made. None: no limit."""
    server_lr: Annotated[float, Meta(gt=0, le=100)] = 1.0
    """Factor of the mean change that a round adds to the model."""
