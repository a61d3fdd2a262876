"""Replies about serving jobs."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from fog_common.wire.serving import Signature

ServerState = Literal["answering", "starting", "refused", "failed", "draining", "offline"]
"""refused: by the coordinator or by the node; failed: it cannot get or load the model, or its worker has ended."""


class ServerShown(Struct, frozen=True, kw_only=True):
    """A node that a serving job selects."""

    node: str
    state: ServerState
    version: int = 0
    """The one that answers; 0: none is known to."""
    url: str = ""
    """Of its HTTP entry, as seen from the node; '': it has none."""
    requests: int = 0
    """Since the job began, with the errors."""
    errors: int = 0
    note: str = ""
    """Why it does not answer, or has no URL."""


class ServingShown(Struct, frozen=True, kw_only=True):
    model: str
    version: int
    precision: str
    requests: int = 0
    errors: int = 0
    nodes: tuple[ServerShown, ...] = ()
    """By name; in a list of jobs only the first ones. () unless the job is preparing or running."""
    nodes_hidden: int = 0
    signature: Signature | None = None
    """Null in a list of jobs, and before the export."""
