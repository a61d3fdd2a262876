"""Tells from a node's row in the list of nodes whether the coordinator excludes it from jobs."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.fleet import NodeSummary

_EXCLUDED: Final = "gets nothing to run: "
"""The words with which the coordinator begins the reason in a node's note."""


def exclusion_reason(node: NodeSummary) -> str | None:
    """Return why the node gets no work even while it is online, such as that it needs an upgrade, or None."""
    _, _, reason = node.note.partition(_EXCLUDED)
    return reason or None
