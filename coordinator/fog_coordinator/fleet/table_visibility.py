"""Decides which rows of a job's placement table each node needs (ADR 23).

The coordinator sends each node only those rows. A task without data has a negative `slot`.

Rows belong to named groups, and a node always needs whole groups. A node knows

- its own tasks, the root task, and the tasks that its own exchange messages with (`Role.talks_to`). Among the roles
  that form a tree (`clustered`), a task needs only its parent, siblings and children, unless its role broadcasts
  (`casts_to`);
- the nodes that hold replicas of its checkpoints, and those whose replicas it holds (`Placement.buddies`);
- the tasks that are fetching their checkpoint after a move (`Placement.fetch`), since they may ask any node.

The full table goes to

- the root's node, its replica holder and a few other nodes, the *witnesses*, so that a coordinator that has lost its
  state can recover the job from them;
- cluster heads above other heads, which check whose data slots an aggregate names;
- a node that is fetching a checkpoint;
- nodes that check the consent of others before they move training examples (`may_move_rows`).

A node of a serving job knows only its own row and, if the model is split, those of the tasks that it computes the model
with. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final, Literal

from fog_common.runtime.machine import Peer
from fog_common.wire.control.messages import Placement
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile

TaskGroup = tuple[Literal["all", "public", "node", "task", "role", "cluster"], str]
"""The kind and name of a group of rows. A cluster is named after its head, which does not belong to it."""
ALL: Final[TaskGroup] = ("all", "")
PUBLIC: Final[TaskGroup] = ("public", "")
"""The rows that every node of the job knows."""
FULL_TABLE: Final = frozenset({ALL})


class TableVisibility:
    """The groups of one table, and which of them each node needs. Time and memory are linear in the table's size."""

    def __init__(
        self,
        table: Placement,
        file: JobFile,
        method: Method,
        witnesses: int,
        serving_partners: Mapping[str, Collection[str]] = {},
    ) -> None:
        """Sort the rows into groups, and work out each node's groups.

        `witnesses` is the number of nodes besides the root's that get the full table without needing it. For a serving
        job, `serving_partners` maps each task to those with which it computes a split model.
        """
        self._table = table
        self._serving_partners = serving_partners if method.serves else None
        self._shares_samples = bool(file.privacy.share_samples)
        self._clustered_roles = {role.name for role in method.roles if role.clustered and not role.casts_to}
        self._partner_roles = {
            role.name: {
                other.name for other in method.roles if other.name in role.talks_to or role.name in other.talks_to
            }
            for role in method.roles
        }
        self.members: dict[TaskGroup, list[int]] = {}
        """For each group, the indices of its rows in the table."""
        groups_by_node: dict[str, set[TaskGroup]] = {}
        for index, peer in enumerate(table.tasks):
            for group in self.groups_of(peer):
                self.members.setdefault(group, []).append(index)
            groups_by_node.setdefault(peer.node, set()).update(
                [ALL] if file.data.may_move_rows else self._needed_by(peer)
            )
            if replica_holder := table.buddies.get(peer.task):
                groups_by_node[peer.node].add(("node", replica_holder))
                groups_by_node.setdefault(replica_holder, {PUBLIC}).add(
                    ALL if self._is_public(peer) else ("node", peer.node)
                )
        if not method.serves:
            for node in self._witnesses()[:witnesses]:
                groups_by_node[node].add(ALL)
        self.groups_by_node = {
            node: FULL_TABLE if ALL in groups else frozenset(groups) for node, groups in groups_by_node.items() if node
        }
        """The groups that each node needs. Nodes with equal sets, such as those of one cluster, get the same rows."""

    def groups_of(self, peer: Peer) -> Iterator[TaskGroup]:
        """Yield the groups to which a row belongs."""
        yield from (ALL, ("node", peer.node), ("task", peer.task), ("role", peer.role))
        if peer.role in self._clustered_roles:
            yield "cluster", peer.parent or self._table.root
        if self._is_public(peer) or peer.task in self._table.fetch:
            yield PUBLIC

    def _needed_by(self, peer: Peer) -> set[TaskGroup]:
        if self._serving_partners is not None:
            return {PUBLIC, *(("task", task) for task in (peer.task, *self._serving_partners.get(peer.task, ())))}
        if self._is_public(peer) or peer.layer > 1 or peer.task in self._table.fetch:
            return {ALL}
        partners = self._partner_roles[peer.role]
        groups: set[TaskGroup] = {PUBLIC}
        if peer.role in self._clustered_roles:
            partners = partners - self._clustered_roles
            head = peer.parent or self._table.root
            groups |= {("task", head), ("cluster", head)}  # its parent, and itself with its siblings
            if peer.slot < 0:  # a cluster head also needs its children
                groups.add(("cluster", peer.task))
        elif peer.role not in partners:  # otherwise its role's group includes its own row
            groups.add(("task", peer.task))
        groups.update(("role", role) for role in partners)
        return groups

    def _is_public(self, peer: Peer) -> bool:
        """Whether a task deals with all nodes, so that it needs every row and every node needs its row.

        The root does, and so does any task without data if training examples may be sent to it
        (see `fog_agent.shared.policy`).
        """
        return peer.task == self._table.root or (self._shares_samples and peer.slot < 0)

    def _witnesses(self) -> list[str]:
        """Return the nodes other than the root's in the table's order, those with a running task first."""
        tasks = self._table.tasks
        root_node = next((peer.node for peer in tasks if peer.task == self._table.root), "")
        live_first = sorted(tasks, key=lambda peer: not peer.live)
        return list(dict.fromkeys(peer.node for peer in live_first if peer.node not in ("", root_node)))
