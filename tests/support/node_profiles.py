"""Places of placement by their figures, as the prices name them."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from fog_common.wire.facts import NodeFacts
from fog_learning.job.node_profile import NodeProfile

FACT_NAMES = {"bytes_s": "bandwidth_bytes_s", "memory_bytes": "memory_free_bytes"}
"""Figure of a place -> the fact that it comes from, where the names differ."""


def node_profile(node: str, **values: Any) -> NodeProfile:
    """A node of tier edge."""
    return altered_profile(NodeProfile(node, NodeFacts(tier="edge", site="home")), **values)


def altered_profile(old: NodeProfile, node: str = "", **values: Any) -> NodeProfile:
    """The same place with another name or other figures. memory_bytes None: unknown."""
    facts = {
        FACT_NAMES.get(name, name): 0 if name == "memory_bytes" and value is None else value
        for name, value in values.items()
    }
    return NodeProfile(node or old.node, replace(old.effective_facts, **facts))
