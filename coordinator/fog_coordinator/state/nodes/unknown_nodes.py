"""Nodes that are asked to announce themselves. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.ids import CLOUD_SITE, is_id
from fog_coordinator.state.nodes.node_table import Registry

MAX_STRANGERS: Final = 20_000
FIRST_SITES: Final = (CLOUD_SITE, "home")
"""Sites at which a node that never announced itself is asked, beside the known sites."""


class Strangers:
    """Nodes that must announce themselves before their messages count, each asked at most every `every_s` seconds."""

    def __init__(self, every_s: float) -> None:
        self._every_s = every_s
        self._asked: dict[str, float] = {}

    def ask(self, now: float, name: str, registry: Registry, site: str = "") -> list[str]:
        """Sites at which to ask the node now. site: its own, if its message names one; otherwise the registry's, or all known sites."""
        if now - self._asked.get(name, float("-inf")) < self._every_s:
            return []
        if len(self._asked) >= MAX_STRANGERS:
            self._asked.clear()
        self._asked[name] = now
        if is_id(site):
            return [site]
        known = registry.get(name)
        return [known.profile.site] if known else sorted({*FIRST_SITES, *(node.profile.site for node in registry)})

    def forget(self, name: str) -> None:
        self._asked.pop(name, None)
