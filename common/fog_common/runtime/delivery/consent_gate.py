"""Lets raw data rows travel between nodes only if the job and all nodes involved consent.

Both the sending and the receiving node check. The job says how far rows may go (`SharingScope`). Each node has *terms*
(`RowTerms`): allow lists for sending and receiving, and the right to see other nodes' rows (`sees`). The rules
themselves are in `fog_common.wire.data.consent`.

A row's *owner* is the slot that it came from.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from fog_common.runtime.machine import ForwardedRowMessage, RowMessage
from fog_common.runtime.placement_table import PlacementTable
from fog_common.wire.data.consent import RowPolicy, RowTerms, SharingNode, SharingScope, row_refusal


class RowPermissions:
    """Says between which slots rows may move under one placement table. Call it as `permissions(owner, receiver)`.

    Nodes with the same site and the same sharing terms form a *class*, and the rules are evaluated once for each pair
    of classes. A node that an allow list mentions by name is a class of its own.
    """

    def __init__(self, sharing: SharingScope, sharers: Mapping[int, SharingNode]) -> None:
        """Group the nodes into classes. `sharers` gives the node of each slot, and `sharing` is what the job allows."""
        allow_lists = [
            allow_list
            for terms in {sharer.terms for sharer in sharers.values()}
            for allow_list in (terms.rows_to, terms.rows_from)
            if allow_list
        ]
        named_nodes = {node for allow_list in allow_lists for node in allow_list.nodes}
        if isinstance(sharing, tuple):  # the job lists by name the nodes to which rows may go
            named_nodes.update(sharing)
        self._sharing = sharing
        self._class_by_slot = {
            slot: sharer if sharer.node in named_nodes else replace(sharer, node="") for slot, sharer in sharers.items()
        }
        """The class of each slot, which is its node with the name blanked unless an allow list mentions it."""
        self._slot_by_node = {sharer.node: slot for slot, sharer in sharers.items()}
        self._slots_by_class: dict[SharingNode, list[int]] = {}
        for slot, sharer_class in self._class_by_slot.items():
            self._slots_by_class.setdefault(sharer_class, []).append(slot)
        self._owners_by_class: dict[SharingNode, frozenset[int]] = {}

    def __call__(self, owner: int, receiver: int) -> bool:
        if owner not in self._class_by_slot or receiver not in self._class_by_slot:
            return False
        return owner == receiver or owner in self.allowed_owners(receiver)

    def allowed_owners(self, receiver: int) -> frozenset[int]:
        """Return the slots whose rows may go to the receiver. The receiver's slot may be among them."""
        receiver_class = self._class_by_slot.get(receiver)
        if receiver_class is None:
            return frozenset()
        if receiver_class not in self._owners_by_class:
            self._owners_by_class[receiver_class] = frozenset(
                slot
                for owner_class, slots in self._slots_by_class.items()
                if self._is_allowed(owner_class, receiver_class)
                for slot in slots
            )
        return self._owners_by_class[receiver_class]

    def _is_allowed(self, owner: SharingNode, receiver: SharingNode) -> bool:
        """Whether nodes of the class `owner` may send rows to other nodes of the class `receiver`.

        If both are the same named node, the answer is whether it may send rows to any other class. An unnamed
        receiver is called "*" here, since `row_refusal` would take two blank names for the same node.
        """
        if owner.node and owner == receiver:
            return any(self._is_allowed(owner, other) for other in self._slots_by_class if other != owner)
        return not row_refusal(self._sharing, owner, receiver if receiver.node else replace(receiver, node="*"))

    def all_owners_allow(self, owners: Iterable[int], node: str) -> bool:
        """Whether the rows of all these slots may go to that node, which must hold a slot itself."""
        receiver = self._slot_by_node.get(node)
        if receiver is None:
            return False
        refusing_owners = set(owners) - self.allowed_owners(receiver)
        return refusing_owners <= {receiver}  # a slot needs no consent for its own rows


class RowConsentGate:
    """Checks messages with rows against the consent of a job's nodes, as far as this node knows it."""

    def __init__(self, node: str = "", sharing: SharingScope = False, policy: RowPolicy = RowPolicy()) -> None:
        """Create the gate of `node`.

        `policy` has the allow lists that this node is configured with for the job's data set. They take precedence over
        what the placement table says about this node.
        """
        self._node = node
        self._sharing = sharing
        self._policy = policy
        self._cached: tuple[PlacementTable, RowPermissions] | None = None

    def refusal_reason(self, table: PlacementTable, message: Any, sender: str, receiver: str) -> str | None:
        """Return why a message may not go from one node to another, or None if it may or carries no rows."""
        if not isinstance(message, RowMessage):
            return None
        if not (table.has_task(sender) and table.has_task(receiver)):
            return "one of them has no task in the job"
        if reason := row_refusal(self._sharing, self._sharer(table, sender), self._sharer(table, receiver)):
            return reason
        if isinstance(message, ForwardedRowMessage):  # it carries rows of other nodes than the sender
            permissions = self.row_permissions(table)
            if not permissions.all_owners_allow(message.owners, receiver):
                return "not all owners of the samples allow it"
        return None

    def row_permissions(self, table: PlacementTable) -> RowPermissions:
        """Return the permissions between slots under this table. The job's training code uses them too."""
        if self._cached is None or self._cached[0] is not table:
            sharers = {peer.slot: self._sharer(table, peer.node) for peer in table.placement.tasks if peer.slot >= 0}
            self._cached = table, RowPermissions(self._sharing, sharers)
        return self._cached[1]

    def _sharer(self, table: PlacementTable, node: str) -> SharingNode:
        """Return what the rules need to know about a node: its name, site and terms."""
        address = table.address_of(node)
        terms = table.placement.terms.get(node, RowTerms())
        if node == self._node:
            terms = self._policy.to_sharing_terms(terms.sees)
        return SharingNode(node, "" if address is None else address.site, terms)
