"""What one node knows of where a job's tasks run, and of which nodes hold the replicas of their checkpoints.

The coordinator sends each node a `Placement`, in which a `Peer` is the row of one task. A task is *live* while its
worker is ready.

`Placement.buddies` maps each task to the node that holds its replicas. An *ingress peer* is a client that has no task
but may send requests to tasks. Each of its processes may have a *session*, named `USER~SESSION`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Final

from fog_common.runtime.machine import Peer
from fog_common.transfer.messages import Address
from fog_common.wire.control.messages import Placement
from fog_common.wire.topics import BULK, SESSION_SEPARATOR

MAX_NAMED_BROADCASTERS: Final = 8
"""The most nodes whose broadcasts to one role a host subscribes to by name. With more, it subscribes to those of any
node, because the number of topic filters would otherwise grow with the square of the number of nodes.
"""
MAX_LIKELY_SENDERS: Final = 16


class PlacementTable:
    """An immutable placement with the look-ups that a host needs.

    A newer view is a new table. A host starts with an empty table of view 0.
    """

    def __init__(self, me: Address, incarnation: int, placement: Placement | None = None) -> None:
        """Index a placement for the worker that has the address `me` and this incarnation."""
        self.placement = placement if placement is not None else Placement("", 0, "", ())
        self.peers = {peer.task: peer for peer in self.placement.tasks}
        """The tasks that the placement names, including those whose node is gone."""
        self._me = me
        self._incarnation = incarnation
        self._local_peers = [peer for peer in self.peers.values() if peer.node == me.node]
        self._peer_by_node = {peer.node: peer for peer in reversed(self.placement.tasks)}
        self._incarnations = {peer.node: peer.incarnation for peer in self.placement.tasks if peer.live}

    @property
    def view(self) -> int:
        return self.placement.view

    def view_of(self, node: str) -> int:
        """Return the view from which that node's table agrees with this one on the entries that both have.

        Not every view is sent to every node. `base_view` is the newest that all are sent, and `views` lists the nodes
        with a newer one. For an empty node name, return the view that all nodes are sent.
        """
        placement = self.placement
        common_view = placement.view if placement.base_view is None else placement.base_view
        return placement.views.get(node, common_view)

    def lag_of(self, node: str) -> int:
        """Return by how many views that node's table may be older than this one."""
        return max(0, self.view - self.view_of(node))

    @property
    def root(self) -> str:
        return self.placement.root

    @property
    def root_since(self) -> int:
        """The view in which the current instance of the root was placed, or 0 if there is none."""
        root = self.peers.get(self.root)
        return 0 if root is None else root.since

    def live_peers(self) -> tuple[Peer, ...]:
        return tuple(peer for peer in self.peers.values() if peer.live)

    def is_local(self, task: str) -> bool:
        """Whether the task is placed on this worker, and not on another node or another incarnation of it."""
        peer = self.peers.get(task)
        return peer is not None and peer.node == self._me.node and peer.incarnation == self._incarnation

    def has_task(self, node: str) -> bool:
        """Whether the table has a task on that node, live or not."""
        return node in self._peer_by_node

    def tier_of(self, node: str) -> str:
        """Return the tier (`thing`, `edge`, `fog` or `cloud`) of a node with a task, and `cloud` for any other."""
        return self._peer_by_node[node].tier if node in self._peer_by_node else "cloud"

    def is_silent(self, task: Peer) -> bool:
        """Whether the table lists a task of this node as not live, but has not moved it.

        The task keeps running, and may become live again unchanged. `since` is the view in which it was placed.
        """
        peer = self.peers.get(task.task)
        return peer is not None and not peer.live and (peer.node, peer.since) == (self._me.node, task.since)

    def keeps_running(self, task: Peer) -> bool:
        """Whether a task that runs here continues under this table."""
        return self.is_local(task.task) or self.is_silent(task)

    def local_tasks_of_role(self, role: str) -> list[str]:
        return [peer.task for peer in self._local_peers if peer.role == role]

    def local_roles(self) -> set[str]:
        return {peer.role for peer in self._local_peers}

    def incarnation(self, node: str) -> int:
        """Return the incarnation of the node's live worker, or 0 if it has none."""
        return self._incarnations.get(node, 0)

    @cached_property
    def upstream_nodes(self) -> dict[str, int]:
        """The nodes, with their incarnations, that this node trusts to say which checkpoint of the root is safe.

        They are the nodes of the root and of the parents of this node's tasks. The root's node needs none.
        """
        if self.is_local(self.root):
            return {}
        names = {self.root, *(peer.parent for peer in self.peers.values() if self.is_local(peer.task))}
        upstream = [self.peers[name] for name in names if name in self.peers]
        return {peer.node: peer.incarnation for peer in upstream if peer.live and peer.node != self._me.node}

    @cached_property
    def downstream_peers(self) -> tuple[Peer, ...]:
        """One live task of each other node that learns from this node which checkpoint of the root is safe."""
        peer_by_node = {
            peer.node: peer
            for peer in self.peers.values()
            if peer.live and peer.node != self._me.node and self.is_local(peer.parent or self.root)
        }
        return tuple(peer_by_node.values())

    def broadcaster_nodes(self, role: str, may_broadcast: Callable[[str, str], bool]) -> set[str]:
        """Return the other nodes that may broadcast to the role.

        They are the nodes of the tasks that may broadcast, and those tasks' replica holders, where a task continues if
        its node is lost. Above `MAX_NAMED_BROADCASTERS` nodes the result is `{""}`, which stands for any node.
        """
        nodes: set[str] = set()
        for peer in self.peers.values():
            if may_broadcast(peer.role, role):
                nodes |= {peer.node, self.placement.buddies.get(peer.task, "")} - {"", self._me.node}
                if len(nodes) > MAX_NAMED_BROADCASTERS:
                    return {""}
        return nodes

    def likely_senders(self) -> list[Address]:
        """Return the hosts to notify after a reconnection, because their messages to this node may have been lost.

        They are those of the other live nodes if these are few, and otherwise those of the upstream nodes.
        """
        nodes = [node for node in self._incarnations if node != self._me.node]
        if len(nodes) > MAX_LIKELY_SENDERS:
            nodes = list(self.upstream_nodes)
        return [address for address in map(self.address_of, nodes) if address is not None]

    def holds_replicas_of(self, task: str) -> bool:
        """Whether this node is the task's replica holder."""
        return self.placement.buddies.get(task) == self._me.node

    def replica_holder(self, task: str) -> str:
        """Return the other node that holds the replicas of the task's checkpoints, or an empty string if none does."""
        replica_holder = self.placement.buddies.get(task, "")
        return "" if replica_holder == self._me.node else replica_holder

    def checkpoint_source(self, task: str) -> str:
        """Return the other node that may have the task's newest checkpoint, or an empty string if there is none."""
        source = self.placement.fetch.get(task, "")
        return "" if source == self._me.node else source

    def is_ingress(self, name: str) -> bool:
        """Whether the name is an ingress peer or one of its sessions. A task with the same name takes precedence."""
        return name.partition(SESSION_SEPARATOR)[0] in self.placement.ingress and name not in self.peers

    def may_send_request(self, ingress: str, to: str) -> bool:
        """Whether the ingress peer may send requests to `to`, which is a task or a role."""
        if not self.is_ingress(ingress):
            return False
        peer = self.peers.get(to)
        role = to if peer is None else peer.role
        user = ingress.partition(SESSION_SEPARATOR)[0]
        return role in self.placement.ingress[user]

    def address(self, peer: Peer) -> Address:
        """Return the address of a task's host. `kind`, the last level of its inbox topic, is the job's."""
        return Address(peer.node, peer.site, peer.tier, self._me.kind)

    def address_of(self, node: str) -> Address | None:
        """Return the address of a node's host, or of a session of an ingress peer.

        Return None if the table does not name it or gives no site for it. `Placement.places` has the site and tier of
        the nodes and clients that have no task in the table.
        """
        if (peer := self._peer_by_node.get(node)) is not None:
            return self.address(peer) if peer.site else None
        user, _, session = node.partition(SESSION_SEPARATOR)
        if session and user in self.placement.ingress and user in self.placement.places:
            # The last level of a session's inbox topic is `bulk~SESSION`.
            return Address(node, *self.placement.places[user], f"{BULK}~{session}")
        site_and_tier = self.placement.places.get(node)
        return Address(node, *site_and_tier, self._me.kind) if site_and_tier else None
