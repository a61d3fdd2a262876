"""Rows of a node's data on their way between hosts: they leave and come in only with the consent of all (fog_common.wire.data.consent)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from fog_common.runtime.machine import PassedRows, RowMessage
from fog_common.runtime.placement_table import Table
from fog_common.wire.data.consent import RowPolicy, RowTerms, Sharer, Sharing, row_refusal


class MayMove:
    """Between which slots rows may move, by one table: `may_move(owner, receiver)`. Nodes on the same terms are looked at once."""

    def __init__(self, sharing: Sharing, sharers: Mapping[int, Sharer]) -> None:
        """sharers: by slot."""
        circles = [circle for terms in {each.terms for each in sharers.values()} for circle in (terms.rows_to, terms.rows_from) if circle]
        named = {node for circle in circles for node in circle.nodes} | set(sharing if isinstance(sharing, tuple) else ())
        self._sharing = sharing
        self._kinds = {slot: each if each.node in named else replace(each, node="") for slot, each in sharers.items()}
        """Slot -> its node, without a name unless somebody names it."""
        self._slots = {each.node: slot for slot, each in sharers.items()}
        self._alike: dict[Sharer, list[int]] = {}
        for slot, kind in self._kinds.items():
            self._alike.setdefault(kind, []).append(slot)
        self._owners: dict[Sharer, frozenset[int]] = {}

    def __call__(self, owner: int, receiver: int) -> bool:
        return {owner, receiver} <= self._kinds.keys() and (owner == receiver or owner in self.owners(receiver))

    def owners(self, receiver: int) -> frozenset[int]:
        """Slots whose rows may go to the receiver, which may be one of them: it has its own rows anyway."""
        kind = self._kinds.get(receiver)
        if kind is None:
            return frozenset()
        if kind not in self._owners:
            self._owners[kind] = frozenset(slot for owner, slots in self._alike.items() if self._passes(owner, kind) for slot in slots)
        return self._owners[kind]

    def _passes(self, owner: Sharer, receiver: Sharer) -> bool:
        """Whether rows of such nodes may go to such other nodes; of the only one of its kind: to any other."""
        if owner.node and owner == receiver:
            return any(self._passes(owner, other) for other in self._alike if other != owner)
        return not row_refusal(self._sharing, owner, receiver if receiver.node else replace(receiver, node="*"))

    def all_may(self, owners: Iterable[int], node: str) -> bool:
        """Whether rows of all these slots may go to that node, which must have one."""
        receiver = self._slots.get(node)
        return receiver is not None and set(owners) - self.owners(receiver) <= {receiver}


class RowGate:
    """The consent of the nodes of one job, as the host of one of them knows it."""

    def __init__(self, node: str = "", sharing: Sharing = False, policy: RowPolicy = RowPolicy()) -> None:
        """node: this one; policy: its own for the job's data set, which counts, whatever the table says."""
        self._node, self._sharing, self._policy = node, sharing, policy
        self._known: tuple[Table, MayMove] | None = None

    def refusal(self, table: Table, message: Any, sender: str, receiver: str) -> str | None:
        """Why a message with rows may not go from one node to another, see `row_refusal`; None if it may, or has none."""
        if not isinstance(message, RowMessage):
            return None
        if not (table.has_task(sender) and table.has_task(receiver)):
            return "one of them has no task in the job"
        if why := row_refusal(self._sharing, self._sharer(table, sender), self._sharer(table, receiver)):
            return why
        passed = isinstance(message, PassedRows) and not self.may_move(table).all_may(message.owners, receiver)
        return "not all owners of the samples allow it" if passed else None

    def may_move(self, table: Table) -> MayMove:
        """The same for the ops of the job."""
        if self._known is None or self._known[0] is not table:
            sharers = {peer.slot: self._sharer(table, peer.node) for peer in table.placement.tasks if peer.slot >= 0}
            self._known = table, MayMove(self._sharing, sharers)
        return self._known[1]

    def _sharer(self, table: Table, node: str) -> Sharer:
        address, terms = table.address_of(node), table.placement.terms.get(node, RowTerms())
        if node == self._node:
            terms = self._policy.with_right(terms.sees)
        return Sharer(node, "" if address is None else address.site, terms)
