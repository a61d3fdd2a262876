"""Replies about serving jobs."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from fog_common.wire.serving.deployment import EarlyExit, Signature
from fog_common.wire.serving.monitoring import CaptureState, DriftState

ServingNodeState = Literal["answering", "helping", "starting", "refused", "failed", "draining", "offline"]
"""helping: it computes segments for other nodes, or is ready to; refused: by the coordinator or by the node; failed: it cannot get or load the model, or its worker has ended."""


class ModelSplitInfo(Struct, frozen=True, kw_only=True):
    """How an entry runs the blocks of the version that answers."""

    taken: str = ""
    """The way of its requests: 'c1 on pi-1, c2 to head on cloud-1'; '': it has none."""
    chosen: str = ""
    """The way that the coordinator wants; '': none is possible, or none is chosen yet."""
    settled: bool = False
    """The two are the same, and the choice has had its measurements."""
    row_s: float | None = None
    row_j: float | None = None
    row_bytes: float | None = None
    """Modelled costs of a row on the chosen way, from measured block times and links."""
    rows: int = 0
    early_rows: int = 0
    """Since its worker began."""


class ServingNodeInfo(Struct, frozen=True, kw_only=True):
    """A node that a serving job selects."""

    node: str
    state: ServingNodeState
    version: int = 0
    """The one that answers; 0: none is known to."""
    url: str = ""
    """Of its HTTP entry, as seen from the node; '': it has none."""
    requests: int = 0
    """Since the job began, with the errors."""
    errors: int = 0
    note: str = ""
    """Why it does not answer, or has no URL."""
    cut: ModelSplitInfo | None = None
    """Of an entry of a model that is run by blocks."""
    provider: str = ""
    """The execution provider that computes: 'cuda', or 'cuda+cpu' if the blocks differ; '': unknown."""
    provider_note: str = ""
    """Why a preferred provider does not."""
    drift: DriftState | None = None
    capture: CaptureState | None = None
    """Null where the node does not measure, or may not capture."""


class ServingInfo(Struct, frozen=True, kw_only=True):
    model: str
    version: int
    precision: str
    requests: int = 0
    errors: int = 0
    nodes: tuple[ServingNodeInfo, ...] = ()
    """By name; in a list of jobs only the first ones. () unless the job is preparing or running."""
    nodes_hidden: int = 0
    exits: tuple[EarlyExit, ...] = ()
    signature: Signature | None = None
    """Null in a list of jobs, and before the export."""
