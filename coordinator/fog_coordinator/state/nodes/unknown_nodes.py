"""Decides when and where the coordinator asks a node to announce itself, after a message from an unknown connection.

The MQTT topic on which a node listens contains its site. If the site is not known, the request is sent to every likely
one.
"""

from __future__ import annotations

from typing import Final

from fog_common.ids import CLOUD_SITE, is_id
from fog_coordinator.state.nodes.node_table import NodeTable

MAX_UNKNOWN_NODES: Final = 20_000
DEFAULT_SITES: Final = (CLOUD_SITE, "home")
"""The sites at which a node that has never announced itself is asked, besides the sites of known nodes.

"home" is the site of a node whose configuration names none.
"""


class UnknownNodes:
    """Nodes that must announce themselves before their messages count. Each is asked at most every `interval_s`."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._asked_at: dict[str, float] = {}

    def sites_to_ask(self, now: float, name: str, node_table: NodeTable, site: str = "") -> list[str]:
        """Return the sites at which to ask the node now, or none if it was asked too recently.

        `site` is the site that the node's message names, if any. Without it, the site in the node table is used, and
        for a node that is not there, all known sites.
        """
        if now - self._asked_at.get(name, float("-inf")) < self._interval_s:
            return []
        if len(self._asked_at) >= MAX_UNKNOWN_NODES:
            self._asked_at.clear()  # bounds the memory, at the cost of asking some nodes again early
        self._asked_at[name] = now
        if is_id(site):
            return [site]
        known_node = node_table.get(name)
        if known_node:
            return [known_node.profile.site]
        return sorted({*DEFAULT_SITES, *(node.profile.site for node in node_table)})

    def forget(self, name: str) -> None:
        self._asked_at.pop(name, None)
