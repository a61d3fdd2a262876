"""The part of a job's table that each node is told, from view to view (ADR 23). Pure.

A node whose rows are the same under a new view keeps its table, and with it the older view. Each table says which views those of its
other nodes have (`Placement.views`), so that two hosts know whether they agree on the rows that both have.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.runtime.machine import Peer
from fog_common.wire.control.messages import Placement
from fog_common.wire.control.table_delta import delta
from fog_common.wire.facts import NodeLink
from fog_coordinator.fleet.table_visibility import PUBLIC, WHOLE, Contacts, TaskGroup

NO_LINK: Final = NodeLink()
WITHOUT_TASK: Final = frozenset({PUBLIC})
SLOW_BYTES_S: Final = 1e6


class Excerpt:
    """A table that one or several nodes are told; it is sealed and packed once for all of them."""

    __slots__ = ("_deltas", "digest", "placement", "seal")

    def __init__(self, placement: Placement) -> None:
        self.placement = placement
        self.seal = ""
        """'' until it is told first."""
        self.digest = b""
        """Of its terms, once it is told in a sealed job."""
        self._deltas: dict[str, bytes] = {}

    def delta_from(self, base: Excerpt | None) -> bytes:
        """What makes this table out of a sealed one that a node has; None: out of nothing."""
        name = "" if base is None else base.seal
        if name not in self._deltas:
            self._deltas[name] = delta(None if base is None else base.placement, self.placement)
        return self._deltas[name]


class Excerpts:
    """The tables of a job's nodes under one view."""

    def __init__(self, whole: Placement, contacts: Contacts, common: object, before: Excerpts | None) -> None:
        """common: what all nodes are told beside their tables; if it differs from that of `before`, or without `before`, all tables are new."""
        self.whole = whole
        self.common = common
        self._contacts = contacts
        self._places = whole.places | {peer.node: (peer.site, peer.tier) for peer in whole.tasks}
        self._slots = len({peer.slot for peer in whole.tasks if peer.slot >= 0})
        self._shared: dict[tuple[frozenset[TaskGroup], bool], Excerpt] = {}
        kept = {} if before is None or before.common != common else self._unchanged(before)
        self._base_view: int = before._base_view if before is not None and kept else whole.view
        self._views = {node: kept[node].placement.view if node in kept else whole.view for node in contacts.needs}
        planning = {peer.node for peer in whole.tasks if peer.slot < 0}
        self._of: dict[str, Excerpt] = {node: kept.get(node) or self._excerpt(groups, node in planning) for node, groups in contacts.needs.items()}

    def of(self, node: str) -> Excerpt:
        """The table of a node, which need not have a task."""
        return self._of.get(node) or self._excerpt(WITHOUT_TASK, links=False)

    def own(self, node: str) -> tuple[Peer, ...]:
        """The rows of a node's tasks."""
        return tuple(self.whole.tasks[index] for index in self._contacts.members.get(("node", node), ()))

    def _unchanged(self, before: Excerpts) -> dict[str, Excerpt]:
        """Node -> its earlier table, if that is still true. A view that was raised without a change of a row is meant for all nodes."""
        old, new = before.whole, self.whole
        if (
            not old.view
            or old.tree != new.tree
            or (old.root, old.stop, old.ingress, old.terms, old.places) != (new.root, new.stop, new.ingress, new.terms, new.places)
        ):
            return {}
        was, now = before._entries(), self._entries()
        changed = {group for peer, *_ in was - now for group in before._contacts.groups_of(peer)}
        changed |= {group for peer, *_ in now - was for group in self._contacts.groups_of(peer)}
        if not changed:
            return {}
        needed = before._contacts.needs
        return {node: before._of[node] for node, groups in self._contacts.needs.items() if groups == needed.get(node) and changed.isdisjoint(groups)}

    def _excerpt(self, groups: frozenset[TaskGroup], links: bool) -> Excerpt:
        key = (groups, links or groups == WHOLE)
        if key not in self._shared:
            self._shared[key] = Excerpt(self._cut(*key))
        return self._shared[key]

    def _cut(self, groups: frozenset[TaskGroup], links: bool) -> Placement:
        """The table with the rows of these groups. links: with the measured links, which take more bytes than all else in a packed row."""
        whole = self.whole
        rows = [whole.tasks[index] for index in sorted({index for group in groups for index in self._contacts.members.get(group, ())})]
        buddies = {peer.task: whole.buddies[peer.task] for peer in rows if peer.task in whole.buddies}
        nodes = dict.fromkeys(peer.node for peer in rows)
        others = sorted({*buddies.values(), *whole.fetch.values(), *whole.ingress} - nodes.keys())
        return replace(
            whole,
            tasks=tuple(rows if links else (peer if _has_slow_link(peer) else replace(peer, link=NO_LINK) for peer in rows)),
            buddies=buddies,
            places={node: self._places[node] for node in others if node in self._places},
            partial=groups != WHOLE,
            slots=self._slots,
            base_view=self._base_view,
            views={node: view for node in (*nodes, *others) if (view := self._views.get(node, 0)) > self._base_view},
        )

    def _entries(self) -> set[tuple[Peer, object, object]]:
        """All that the table says of each task: its row, and its buddy and the node with its Save, each with site and tier."""
        whole = self.whole
        buddies, sources = ({task: (node, self._places.get(node)) for task, node in nodes.items()} for nodes in (whole.buddies, whole.fetch))
        return {(peer, buddies.get(peer.task), sources.get(peer.task)) for peer in whole.tasks}


def _has_slow_link(peer: Peer) -> bool:
    """Such a link stays in every table, because other tasks give its node more time."""
    return (peer.link.bandwidth_bytes_s or SLOW_BYTES_S) < SLOW_BYTES_S
