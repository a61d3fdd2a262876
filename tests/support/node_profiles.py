"""Builds node profiles for tests of placement.

A profile holds the speed, link and energy figures by which the coordinator compares nodes. It derives them from facts,
which are the values that a node has reported.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from fog_common.wire.facts import NodeFacts
from fog_learning.job.node_profile import NodeProfile

FACT_NAMES = {"bytes_s": "bandwidth_bytes_s", "memory_bytes": "memory_free_bytes"}
"""Maps a profile's attribute to the fact that it comes from, where their names differ."""


def node_profile(node: str, **values: Any) -> NodeProfile:
    """Return the profile of an edge node with these attributes."""
    return altered_profile(NodeProfile(node, NodeFacts(tier="edge", site="home")), **values)


def altered_profile(old: NodeProfile, node: str = "", **values: Any) -> NodeProfile:
    """Return a copy with another node name or other attributes. `memory_bytes=None` means that it is unknown."""
    facts = {
        FACT_NAMES.get(name, name): 0 if name == "memory_bytes" and value is None else value
        for name, value in values.items()
    }
    return NodeProfile(node or old.node, replace(old.effective_facts, **facts))
