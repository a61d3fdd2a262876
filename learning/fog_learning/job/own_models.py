"""The job's section `own_models`: what becomes of the nodes' own models at its end (docs/how-to/use-a-result.md)."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct


class OwnModels(Struct, frozen=True, forbid_unknown_fields=True):
    to: Literal["result", "nodes", "nowhere"] | None = None
    """result: they go through the root's node to the coordinator; nodes: each node writes its model into its state folder; nowhere: they are lost.
    None: as the method says (`Method.own_to`)."""
    wait_s: Annotated[float, Meta(gt=0, le=86_400)] = 120.0
    """Longest wait for them."""
    most_mb: Annotated[int, Meta(ge=1, le=16_000)] = 1000
    """Of all models of the result together, which the root's node and the coordinator hold in memory; the largest are left out."""
