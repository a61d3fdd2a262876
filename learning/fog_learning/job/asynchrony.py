"""The job's section `rounds`: rounds that wait for a number of updates, whichever nodes they come from (docs/methods/async.md)."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import FEW


class Asynchrony(Struct, frozen=True, forbid_unknown_fields=True):
    mode: Literal["async"]
    """Set this to `async`, which is the only mode."""
    buffer: Annotated[int, Meta(ge=1, le=FEW)]
    """The number of updates, each from a different node, that closes a round. About a fifth of the nodes is a good start. In `fog`, each update is
    that of a cluster directly below the root. A buffer of 1 needs a `server_lr` below 1, here or in the server optimiser."""
    max_staleness: Annotated[int, Meta(ge=0)] | None = None
    """Rejects an update if more than this many rounds have closed since the model that it was trained from. If it is left out, there is no limit."""
    server_lr: Annotated[float, Meta(gt=0, le=100)] = 1.0
    """The server's learning rate: each round adds the mean of its updates, multiplied by this, to the model. A server optimiser or a strategy takes
    that product as the round's mean update."""
