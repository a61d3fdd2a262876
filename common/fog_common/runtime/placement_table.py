"""A placement of the coordinator as the host of one node reads it: the node of each task, the tasks of this node, the buddies."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Final

from fog_common.runtime.machine import Peer
from fog_common.transfer.messages import Address
from fog_common.wire.control.messages import Placement
from fog_common.wire.topics import BULK, SESSION_SEPARATOR

MAX_NAMED_BROADCASTERS: Final = 8
"""Nodes by whose names a host subscribes to casts. Where more may cast to one role, it subscribes to those of any node: filters by name would
grow with the square of the nodes."""
MAX_LIKELY_SENDERS: Final = 16


class PlacementTable:
    """Immutable: a newer view is a new table. A host begins with an empty table of view 0."""

    def __init__(self, me: Address, incarnation: int, placement: Placement | None = None) -> None:
        """me, incarnation: address and incarnation of this node's worker of the job."""
        self.placement = placement if placement is not None else Placement("", 0, "", ())
        self.peers = {peer.task: peer for peer in self.placement.tasks}
        """The tasks that this node is told of by name, including those whose node is gone."""
        self._me = me
        self._incarnation = incarnation
        self._local_peers = [peer for peer in self.peers.values() if peer.node == me.node]
        self._peer_by_node = {peer.node: peer for peer in reversed(self.placement.tasks)}
        self._incarnations = {peer.node: peer.incarnation for peer in self.placement.tasks if peer.live}

    @property
    def view(self) -> int:
        return self.placement.view

    def view_of(self, node: str) -> int:
        """View from which that node's table agrees with this one on the rows that both have; '': the view that all nodes are told."""
        placement = self.placement
        return placement.views.get(node, placement.view if placement.base_view is None else placement.base_view)

    def lag_of(self, node: str) -> int:
        """Views by which that node's table may be older than this one."""
        return max(0, self.view - self.view_of(node))

    @property
    def root(self) -> str:
        return self.placement.root

    @property
    def root_since(self) -> int:
        """View in which the present instance of the root was placed; 0 without one."""
        root = self.peers.get(self.root)
        return 0 if root is None else root.since

    def live_peers(self) -> tuple[Peer, ...]:
        return tuple(peer for peer in self.peers.values() if peer.live)

    def is_local(self, task: str) -> bool:
        peer = self.peers.get(task)
        return peer is not None and peer.node == self._me.node and peer.incarnation == self._incarnation

    def has_task(self, node: str) -> bool:
        """Whether the table has a task on that node, live or not."""
        return node in self._peer_by_node

    def tier_of(self, node: str) -> str:
        """Tier of a node with a task; `cloud` for any other."""
        return self._peer_by_node[node].tier if node in self._peer_by_node else "cloud"

    def is_silent(self, task: Peer) -> bool:
        """Whether the table counts a task of this node as gone; the task goes on, and may be live again unchanged."""
        peer = self.peers.get(task.task)
        return peer is not None and not peer.live and (peer.node, peer.since) == (self._me.node, task.since)

    def keeps_running(self, task: Peer) -> bool:
        """Whether a task that runs here goes on under this table."""
        return self.is_local(task.task) or self.is_silent(task)

    def local_tasks_of_role(self, role: str) -> list[str]:
        """Tasks of that role on this node."""
        return [peer.task for peer in self._local_peers if peer.role == role]

    def local_roles(self) -> set[str]:
        """Roles of this node's tasks."""
        return {peer.role for peer in self._local_peers}

    def incarnation(self, node: str) -> int:
        """Incarnation of the node's live worker; 0 if it has none."""
        return self._incarnations.get(node, 0)

    @cached_property
    def upstream_nodes(self) -> dict[str, int]:
        """Node -> incarnation of those whose word on the root's Saves counts here: the root's, and those of the tasks above this node's.

        None on the root's own node, which knows best.
        """
        if self.is_local(self.root):
            return {}
        names = {self.root, *(peer.parent for peer in self.peers.values() if self.is_local(peer.task))}
        upstream = [self.peers[name] for name in names if name in self.peers]
        return {peer.node: peer.incarnation for peer in upstream if peer.live and peer.node != self._me.node}

    @cached_property
    def downstream_peers(self) -> tuple[Peer, ...]:
        """Live tasks of other nodes that hear of the root's Saves from this one; one a node."""
        nodes = {
            peer.node: peer
            for peer in self.peers.values()
            if peer.live and peer.node != self._me.node and self.is_local(peer.parent or self.root)
        }
        return tuple(nodes.values())

    def broadcaster_nodes(self, role: str, may_broadcast: Callable[[str, str], bool]) -> set[str]:
        """Other nodes that may cast to the role: those of its casters, and those with copies, where a caster goes on if its node is lost.

        {''}: any node; see CASTERS.
        """
        tasks = [peer for peer in self.peers.values() if may_broadcast(peer.role, role)]
        nodes = {node for peer in tasks for node in (peer.node, self.placement.buddies.get(peer.task, "")) if node} - {
            self._me.node
        }
        return nodes if len(nodes) <= MAX_NAMED_BROADCASTERS else {""}

    def likely_senders(self) -> list[Address]:
        """The other live nodes if they are few, otherwise those above this one."""
        nodes = [node for node in self._incarnations if node != self._me.node]
        return [
            address
            for node in (nodes if len(nodes) <= MAX_LIKELY_SENDERS else self.upstream_nodes)
            if (address := self.address_of(node)) is not None
        ]

    def holds_replicas_of(self, task: str) -> bool:
        """Whether this node keeps copies of the task's Saves."""
        return self.placement.buddies.get(task) == self._me.node

    def replica_holder(self, task: str) -> str:
        """The other node that keeps copies of the task's Saves; '' if none does."""
        replica_holder = self.placement.buddies.get(task, "")
        return "" if replica_holder == self._me.node else replica_holder

    def checkpoint_source(self, task: str) -> str:
        """The other node that may have the task's newest Save; '' if there is none."""
        source = self.placement.fetch.get(task, "")
        return "" if source == self._me.node else source

    def is_ingress(self, name: str) -> bool:
        """A peer without a task in the table that may ask tasks, or a session of it. A task's name is the task's."""
        return name.partition(SESSION_SEPARATOR)[0] in self.placement.ingress and name not in self.peers

    def may_send_request(self, ingress: str, to: str) -> bool:
        """Whether the ingress peer may ask that task, or all tasks of that role."""
        peer = self.peers.get(to)
        return (
            self.is_ingress(ingress)
            and (to if peer is None else peer.role) in self.placement.ingress[ingress.partition(SESSION_SEPARATOR)[0]]
        )

    def address(self, peer: Peer) -> Address:
        return Address(peer.node, peer.site, peer.tier, self._me.kind)

    def address_of(self, node: str) -> Address | None:
        """Address of that node's host, or of a session of an ingress peer; None if the table does not name it, or without a site."""
        if (peer := self._peer_by_node.get(node)) is not None:
            return self.address(peer) if peer.site else None
        user, _, session = node.partition(SESSION_SEPARATOR)
        if session and user in self.placement.ingress and user in self.placement.places:
            return Address(node, *self.placement.places[user], f"{BULK}~{session}")
        site_and_tier = self.placement.places.get(node)
        return Address(node, *site_and_tier, self._me.kind) if site_and_tier else None
