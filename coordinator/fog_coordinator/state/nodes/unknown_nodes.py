"""Nodes that are asked to announce themselves. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.ids import CLOUD_SITE, is_id
from fog_coordinator.state.nodes.node_table import NodeTable

MAX_UNKNOWN_NODES: Final = 20_000
DEFAULT_SITES: Final = (CLOUD_SITE, "home")
"""Sites at which a node that never announced itself is asked, beside the known sites."""


class UnknownNodes:
    """Nodes that must announce themselves before their messages count, each asked at most every `interval_s` seconds."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._asked_at: dict[str, float] = {}

    def sites_to_ask(self, now: float, name: str, node_table: NodeTable, site: str = "") -> list[str]:
        """Sites at which to ask the node now. site: its own, if its message names one; otherwise the registry's, or all known sites."""
        if now - self._asked_at.get(name, float("-inf")) < self._interval_s:
            return []
        if len(self._asked_at) >= MAX_UNKNOWN_NODES:
            self._asked_at.clear()
        self._asked_at[name] = now
        if is_id(site):
            return [site]
        known_node = node_table.get(name)
        return (
            [known_node.profile.site]
            if known_node
            else sorted({*DEFAULT_SITES, *(node.profile.site for node in node_table)})
        )

    def forget(self, name: str) -> None:
        self._asked_at.pop(name, None)
