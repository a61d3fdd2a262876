"""The part of a job's table that each node is told, from view to view (ADR 23). Pure.

A node whose rows are the same under a new view keeps its table, and with it the older view. Each table says which views those of its
other nodes have (`Placement.views`), so that two hosts know whether they agree on the rows that both have.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.runtime.machine import Peer
from fog_common.wire.control.messages import Placement
from fog_common.wire.control.table_delta import encode_delta
from fog_common.wire.facts import NodeLink
from fog_coordinator.fleet.table_visibility import FULL_TABLE, PUBLIC, TableVisibility, TaskGroup

NO_LINK: Final = NodeLink()
TASKLESS_NODE_GROUPS: Final = frozenset({PUBLIC})
SLOW_LINK_BYTES_S: Final = 1e6


class TableExcerpt:
    """A table that one or several nodes are told; it is sealed and packed once for all of them."""

    __slots__ = ("_deltas", "digest", "mac", "placement")

    def __init__(self, placement: Placement) -> None:
        self.placement = placement
        self.mac = ""
        """'' until it is told first."""
        self.digest = b""
        """Of its terms, once it is told in a sealed job."""
        self._deltas: dict[str, bytes] = {}

    def delta_from(self, base: TableExcerpt | None) -> bytes:
        """What makes this table out of a sealed one that a node has; None: out of nothing."""
        name = "" if base is None else base.mac
        if name not in self._deltas:
            self._deltas[name] = encode_delta(None if base is None else base.placement, self.placement)
        return self._deltas[name]


class TableExcerpts:
    """The tables of a job's nodes under one view."""

    def __init__(
        self, full_table: Placement, visibility: TableVisibility, common_fields: object, previous: TableExcerpts | None
    ) -> None:
        """common: what all nodes are told beside their tables; if it differs from that of `previous`, or without `previous`, all tables are new."""
        self.full_table = full_table
        self.common_fields = common_fields
        self._visibility = visibility
        self._locations = full_table.places | {peer.node: (peer.site, peer.tier) for peer in full_table.tasks}
        self._slot_count = len({peer.slot for peer in full_table.tasks if peer.slot >= 0})
        self._shared: dict[tuple[frozenset[TaskGroup], bool], TableExcerpt] = {}
        unchanged = (
            {} if previous is None or previous.common_fields != common_fields else self._unchanged_excerpts(previous)
        )
        self._base_view: int = previous._base_view if previous is not None and unchanged else full_table.view
        self._views = {
            node: unchanged[node].placement.view if node in unchanged else full_table.view
            for node in visibility.groups_by_node
        }
        slotless_task_nodes = {peer.node for peer in full_table.tasks if peer.slot < 0}
        self._by_node: dict[str, TableExcerpt] = {
            node: unchanged.get(node) or self._excerpt(groups, node in slotless_task_nodes)
            for node, groups in visibility.groups_by_node.items()
        }

    def excerpt_for(self, node: str) -> TableExcerpt:
        """The table of a node, which need not have a task."""
        return self._by_node.get(node) or self._excerpt(TASKLESS_NODE_GROUPS, with_links=False)

    def tasks_on(self, node: str) -> tuple[Peer, ...]:
        """The rows of a node's tasks."""
        return tuple(self.full_table.tasks[index] for index in self._visibility.members.get(("node", node), ()))

    def _unchanged_excerpts(self, previous: TableExcerpts) -> dict[str, TableExcerpt]:
        """Node -> its earlier table, if that is still true. A view that was raised without a change of a row is meant for all nodes."""
        old, new = previous.full_table, self.full_table
        if (
            not old.view
            or old.tree != new.tree
            or (old.root, old.stop, old.ingress, old.terms, old.places)
            != (new.root, new.stop, new.ingress, new.terms, new.places)
        ):
            return {}
        old_entries, new_entries = previous._task_entries(), self._task_entries()
        changed = {group for peer, *_ in old_entries - new_entries for group in previous._visibility.groups_of(peer)}
        changed |= {group for peer, *_ in new_entries - old_entries for group in self._visibility.groups_of(peer)}
        if not changed:
            return {}
        old_groups = previous._visibility.groups_by_node
        return {
            node: previous._by_node[node]
            for node, groups in self._visibility.groups_by_node.items()
            if groups == old_groups.get(node) and changed.isdisjoint(groups)
        }

    def _excerpt(self, groups: frozenset[TaskGroup], with_links: bool) -> TableExcerpt:
        key = (groups, with_links or groups == FULL_TABLE)
        if key not in self._shared:
            self._shared[key] = TableExcerpt(self._partial_table(*key))
        return self._shared[key]

    def _partial_table(self, groups: frozenset[TaskGroup], with_links: bool) -> Placement:
        """The table with the rows of these groups. links: with the measured links, which take more bytes than all else in a packed row."""
        full_table = self.full_table
        rows = [
            full_table.tasks[index]
            for index in sorted({index for group in groups for index in self._visibility.members.get(group, ())})
        ]
        replica_holders = {peer.task: full_table.buddies[peer.task] for peer in rows if peer.task in full_table.buddies}
        nodes = dict.fromkeys(peer.node for peer in rows)
        others = sorted({*replica_holders.values(), *full_table.fetch.values(), *full_table.ingress} - nodes.keys())
        return replace(
            full_table,
            tasks=tuple(
                rows if with_links else (peer if _has_slow_link(peer) else replace(peer, link=NO_LINK) for peer in rows)
            ),
            buddies=replica_holders,
            places={node: self._locations[node] for node in others if node in self._locations},
            partial=groups != FULL_TABLE,
            slots=self._slot_count,
            base_view=self._base_view,
            views={node: view for node in (*nodes, *others) if (view := self._views.get(node, 0)) > self._base_view},
        )

    def _task_entries(self) -> set[tuple[Peer, object, object]]:
        """All that the table says of each task: its row, and its buddy and the node with its Save, each with site and tier."""
        full_table = self.full_table
        replica_holders, sources = (
            {task: (node, self._locations.get(node)) for task, node in nodes.items()}
            for nodes in (full_table.buddies, full_table.fetch)
        )
        return {(peer, replica_holders.get(peer.task), sources.get(peer.task)) for peer in full_table.tasks}


def _has_slow_link(peer: Peer) -> bool:
    """Such a link stays in every table, because other tasks give its node more time."""
    return (peer.link.bandwidth_bytes_s or SLOW_LINK_BYTES_S) < SLOW_LINK_BYTES_S
