"""The coordinator's replies about serving jobs, which answer inference requests with one model on several nodes.

A model may be split into blocks, which are runs of layers that different nodes compute. A row ends at an early exit if
a small classifier after some block is already confident.
"""

from __future__ import annotations

from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from fog_common.wire.serving.deployment import EarlyExit, Signature
from fog_common.wire.serving.monitoring import CaptureState, DriftState
from fog_common.wire.serving.sources import SourceState

ServingNodeState = Literal["answering", "helping", "starting", "refused", "failed", "draining", "offline", "unknown"]
"""`helping` means that the node computes blocks for other nodes, or is ready to. `refused` means that the coordinator
or the node has refused the job. `failed` means that the node cannot fetch or load the model, or that its worker has
exited. `draining` means that the node is being taken out of service. `unknown` means that it speaks another
protocol, and serves what it was last told.
"""


class ModelSplitInfo(Struct, frozen=True, kw_only=True):
    """How the blocks of the served version are split across nodes, for the requests that enter at one node."""

    taken: str = ""
    """The path that requests take, as block names with their nodes, such as 'c1 on pi-1, c2 to head on cloud-1'. It is
    empty if there is none.
    """
    chosen: str = ""
    """The path that the coordinator has chosen. It is empty if none is possible, or none is chosen yet."""
    settled: bool = False
    """`taken` equals `chosen`, and the measurements for the choice are complete."""
    row_s: float | None = None
    row_j: float | None = None
    row_bytes: float | None = None
    """`row_s`, `row_j` and `row_bytes` are the modelled seconds, joules and bytes of a row on the chosen path, from
    measurements of the blocks and the network.
    """
    rows: int = 0
    early_rows: int = 0
    """How many of the `rows` since the worker started have ended at an early exit."""
    spares: tuple[str, ...] | UnsetType = UNSET
    """The nodes that would take over a lost stage, if the entry has no fallback."""


class ServingNodeInfo(Struct, frozen=True, kw_only=True):
    """A node that a serving job selects."""

    node: str
    state: ServingNodeState
    version: int = 0
    """The version that answers requests, or 0 if none is known to."""
    url: str = ""
    """The URL of the node's HTTP server, as seen from the node. It is empty if there is none."""
    requests: int = 0
    """The number of requests since the job began, including those that failed."""
    errors: int = 0
    note: str = ""
    """Why it does not answer, or has no URL."""
    cut: ModelSplitInfo | None = None
    """How the model is split, if this node takes requests for a model that is run block by block."""
    provider: str = ""
    """The execution provider of ONNX Runtime, such as 'cuda', or 'cuda+cpu' if the blocks differ. It is empty if
    unknown.
    """
    provider_note: str = ""
    """Why a preferred provider is not used."""
    drift: DriftState | None = None
    capture: CaptureState | None = None
    """`drift` and `capture` are null if the node does not measure drift, or may not capture (store) requests for
    retraining.
    """
    sources: tuple[SourceState, ...] = ()
    """The present state of the cameras and sensors that feed the model on this node."""
    unreported_sources: tuple[str, ...] = ()
    """The node's other sources of this job. Their state is unknown, because it is offline or its worker is not ready."""


class DriftAccepted(Struct, frozen=True, kw_only=True):
    """The nodes that are told that what they see now is normal."""

    job: str
    number: int
    """A node reports this number as `drift.accepted` once it has carried out the request."""
    nodes: tuple[str, ...] = ()
    skipped: dict[str, str] = {}
    """The nodes that are offline or in alarm but are not told, each with the reason."""


class ErrorCause(Struct, frozen=True, kw_only=True):
    """Why some requests got no answer."""

    reason: str
    """The label `reason` of the metric `fog_serving_errors_total`."""
    text: str
    """The reason in plain words."""
    count: int


class ServingInfo(Struct, frozen=True, kw_only=True):
    model: str
    version: int
    precision: str
    requests: int = 0
    errors: int = 0
    nodes: tuple[ServingNodeInfo, ...] = ()
    """The nodes, sorted by name. A list of jobs has only the first few. It is empty unless the job is preparing or
    running.
    """
    nodes_hidden: int = 0
    """The number of further nodes that `nodes` leaves out."""
    exits: tuple[EarlyExit, ...] = ()
    signature: Signature | None = None
    """The model's inputs and outputs. It is null in a list of jobs, and before the model is exported to ONNX."""
    sources: tuple[str, ...] = ()
    """The names of the cameras and sensors that feed the model."""
    events: str | None = None
    """The name of the broker on which the answers for `sources` are published, or null if they are not."""
    hold_s: float | None = None
    """The seconds for which a change must last before it is published, or null if every answer is."""
    error_causes: tuple[ErrorCause, ...] | UnsetType = UNSET
    """The causes of the `errors`, the most frequent first. It is absent if there are none."""
