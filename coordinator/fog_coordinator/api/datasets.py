"""Collects what the nodes have announced about their data sets. It changes nothing."""

from __future__ import annotations

from collections.abc import Iterable

from fog_common.wire.api.datasets import AnnouncedContents
from fog_coordinator.state.nodes.node import Node


def announced_contents(nodes: Iterable[Node], name: str) -> AnnouncedContents:
    """Return the descriptions of the data set `name` on all nodes, or of every data set if `name` is empty."""
    profiles = {node.node: node.profile for node in nodes if not node.revoked}
    return AnnouncedContents(
        contents={
            node: tuple(contents for contents in profile.contents if name in ("", contents.name))
            for node, profile in profiles.items()
            if profile.contents
        },
        recorded={node: profile.recordings for node, profile in profiles.items() if profile.recordings},
    )
