"""Builds the excerpt of a job's placement table that the coordinator sends to each node (ADR 23).

A task without data has a negative `slot`. `TableVisibility` sorts the rows into groups, and says which groups each node
needs. A node whose rows are unchanged in a new view keeps its excerpt, and with it the older view. To know whether they
agree on the rows that both have, two nodes therefore need each other's views. An excerpt gives `base_view`, the last
view that was sent to all nodes, and lists in `views` those of its nodes that have a newer one.

In a `Placement`, `buddies` maps a task to the node that holds the replica of its checkpoints, and `fetch` maps it to
the node from which it must fetch its checkpoint. `ingress` names the clients that may send requests, and `places` has
the site and tier of nodes without a task. This module does no I/O.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from fog_common.runtime.machine import Peer
from fog_common.wire.control.messages import Placement
from fog_common.wire.control.table_delta import encode_delta
from fog_common.wire.facts import NodeLink
from fog_coordinator.fleet.table_visibility import FULL_TABLE, PUBLIC, TableVisibility, TaskGroup

NO_LINK: Final = NodeLink()
"""The measurements of a node's network link, all left empty."""
TASKLESS_NODE_GROUPS: Final = frozenset({PUBLIC})
"""A node without a task gets only the rows that every node of the job knows."""
SLOW_LINK_BYTES_S: Final = 1e6


class TableExcerpt:
    """A table that one or more nodes receive. It is authenticated and encoded once for all of them."""

    __slots__ = ("_deltas", "digest", "mac", "placement")

    def __init__(self, placement: Placement) -> None:
        self.placement = placement
        self.mac = ""
        """The table's message authentication code. It is empty until the table is first sent."""
        self.digest = b""
        """The digest of the table's signed fields, once it has been sent in a sealed (end-to-end encrypted) job."""
        self._deltas: dict[str, bytes] = {}

    def delta_from(self, base: TableExcerpt | None) -> bytes:
        """Return the delta that turns `base`, an excerpt that was sent before, into this one. None is an empty base."""
        base_mac = "" if base is None else base.mac
        if base_mac not in self._deltas:
            self._deltas[base_mac] = encode_delta(None if base is None else base.placement, self.placement)
        return self._deltas[base_mac]


class TableExcerpts:
    """The excerpts for all nodes of a job in one view."""

    def __init__(
        self, full_table: Placement, visibility: TableVisibility, common_fields: object, previous: TableExcerpts | None
    ) -> None:
        """Build the excerpts, and reuse those of `previous` that still hold.

        `common_fields` is what all nodes are sent besides their rows. If it has changed, no excerpt is reused.
        """
        self.full_table = full_table
        self.common_fields = common_fields
        self._visibility = visibility
        self._locations = full_table.places | {peer.node: (peer.site, peer.tier) for peer in full_table.tasks}
        self._slot_count = len({peer.slot for peer in full_table.tasks if peer.slot >= 0})
        self._shared: dict[tuple[frozenset[TaskGroup], bool], TableExcerpt] = {}
        unchanged: dict[str, TableExcerpt] = {}
        if previous is not None and previous.common_fields == common_fields:
            unchanged = self._unchanged_excerpts(previous)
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
        """Return the excerpt for a node, which need not have a task."""
        return self._by_node.get(node) or self._excerpt(TASKLESS_NODE_GROUPS, with_links=False)

    def tasks_on(self, node: str) -> tuple[Peer, ...]:
        """Return the rows of a node's tasks."""
        return tuple(self.full_table.tasks[index] for index in self._visibility.members.get(("node", node), ()))

    def _unchanged_excerpts(self, previous: TableExcerpts) -> dict[str, TableExcerpt]:
        """Return the previous excerpts that still hold, by node.

        A view that was raised without a change to any row is meant for all nodes, so then none is returned.
        """
        old, new = previous.full_table, self.full_table
        # These fields concern every node: the version of the aggregation tree, the task at its root, a request to stop,
        # and the terms on which nodes share training data.
        common = attrgetter("tree", "root", "stop", "ingress", "terms", "places")
        if not old.view or common(old) != common(new):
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
        """Return a table with the rows of these groups.

        `with_links` includes the measurements of each node's link, which take more bytes than the rest of an encoded
        row.
        """
        full_table = self.full_table
        rows = [
            full_table.tasks[index]
            for index in sorted({index for group in groups for index in self._visibility.members.get(group, ())})
        ]
        replica_holders = {peer.task: full_table.buddies[peer.task] for peer in rows if peer.task in full_table.buddies}
        nodes = dict.fromkeys(peer.node for peer in rows)
        other_nodes = sorted(
            {*replica_holders.values(), *full_table.fetch.values(), *full_table.ingress} - nodes.keys()
        )
        if not with_links:
            rows = [peer if _has_slow_link(peer) else replace(peer, link=NO_LINK) for peer in rows]
        return replace(
            full_table,
            tasks=tuple(rows),
            buddies=replica_holders,
            places={node: self._locations[node] for node in other_nodes if node in self._locations},
            partial=groups != FULL_TABLE,
            slots=self._slot_count,
            base_view=self._base_view,
            views={
                node: view for node in (*nodes, *other_nodes) if (view := self._views.get(node, 0)) > self._base_view
            },
        )

    def _task_entries(self) -> set[tuple[Peer, object, object]]:
        """Return all that the table says about each task, in a form that can be compared.

        That is its row, its replica holder and the source of its checkpoint, the last two with their site and tier.
        """
        full_table = self.full_table
        replica_holders, sources = (
            {task: (node, self._locations.get(node)) for task, node in nodes.items()}
            for nodes in (full_table.buddies, full_table.fetch)
        )
        return {(peer, replica_holders.get(peer.task), sources.get(peer.task)) for peer in full_table.tasks}


def _has_slow_link(peer: Peer) -> bool:
    """Whether the task's link is slow.

    Every excerpt includes a slow link, because other tasks give its node more time.
    """
    return 0 < (peer.link.bandwidth_bytes_s or 0) < SLOW_LINK_BYTES_S
