"""The coordinator's reply to requests about recordings."""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.data.recordings import RecordedDataset


class NodeRecordings(Struct, frozen=True, kw_only=True):
    """What one node has answered."""

    node: str
    datasets: tuple[RecordedDataset, ...] = ()
    refusal: str = ""
    """If not empty, why the node has not done what was asked."""
    absent: str = ""
    """If not empty, why the node has not answered."""


class RecordingReport(Struct, frozen=True, kw_only=True):
    """The answers of the nodes that a request concerns."""

    nodes: tuple[NodeRecordings, ...] = ()
    pending: tuple[str, ...] = ()
    """The nodes that have yet to answer. Repeat the request with the same `token` until there are none."""
    skipped: tuple[str, ...] = ()
    """The selected nodes that cannot record the source, because they do not have it."""
