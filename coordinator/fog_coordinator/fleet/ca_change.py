"""Moves the nodes to a new certificate authority (CA), and tells who has not moved yet. This module does no I/O.

The coordinator learns of a change from its own files when it starts: they hold two CAs during the change, and only the
new one afterwards. Each node announces the CAs that it trusts and its certificate, so its next step follows from its
profile, and a lost message or a restart costs only a repetition. The steps are:

1. The node is sent the list of both CAs.
2. Once it trusts both, it is sent a certificate of the new CA for the key that it has.
3. After the change, it is sent the list with the new CA alone.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from msgspec.structs import replace

from fog_common.errors import Refused
from fog_common.identity.interfaces import CertificateHolder
from fog_common.wire.api.authority import CaMember, CaStatus
from fog_common.wire.security.enrolment import TrustUpdate
from fog_coordinator.fleet.enrolment import Enrolments
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.security.operators import Operators
from fog_coordinator.state.effects import SendToNode
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.wall_clock import WallClock

FIRST_RETRY_S: Final = 10.0
MAX_RETRY_S: Final = 600.0
"""The wait before a step is repeated doubles up to this, because a node with a full disk may never take it."""


@dataclass(slots=True)
class _Step:
    """The step that a node is to take next."""

    trusted_cas: tuple[str, ...]
    """The CAs that the node trusts before the step."""
    due_at: float = 0.0
    retry_s: float = FIRST_RETRY_S


class CaChange:
    """Sends each node its next step until it has announced the result."""

    def __init__(
        self, fleet_state: FleetState, enrolments: Enrolments, operators: Operators, wall_clock: WallClock
    ) -> None:
        self._fleet_state = fleet_state
        self._enrolments = enrolments
        self._operators = operators
        self._wall_clock = wall_clock
        keys = fleet_state.credentials.keys
        self._cas = keys.ca_ids if keys is not None else ()
        self._steps: dict[str, _Step] = {}
        self._unstored: set[str] = set()
        """The nodes that have taken a step since the last sweep, whose rows in the journal may not show that."""

    @property
    def is_under_way(self) -> bool:
        return len(self._cas) > 1

    # -- events ------------------------------------------------------------------------------

    def pin_key(self, node: Node | None) -> None:
        """Accept no other key for this node from now on. Call this before its announcement is applied.

        Whoever has stolen the old CA's key could otherwise have a key of their own moved under the node's name.
        """
        node_table = self._fleet_state.node_table
        if not self.is_under_way or node is None or node.certificate_holder is None:
            return
        if node.node not in node_table.public_keys:
            self._fleet_state.effects.write(node_table.enrol(node.node, node.certificate_holder.public_key))

    def on_announce(self, now: float, node: Node) -> None:
        self.pin_key(node)
        trusted_cas = node.profile.cas or ()
        step = self._steps.get(node.node)
        if step is not None and step.due_at:
            self._unstored.add(node.node)
        if step is None or step.trusted_cas != trusted_cas:
            self._steps[node.node] = _Step(trusted_cas)
        self.advance(now, node)

    def on_request(self, operator: CertificateHolder | None) -> None:
        """Note an operator who has signed a request with a certificate of the new CA."""
        if operator is None or not self.is_under_way:
            return
        revocations = self._fleet_state.revocations
        if operator.ca == self._cas[0] != revocations.operator_ca(operator.name):
            revocations.record_operator_ca(operator.name, operator.ca)

    def sweep(self, now: float) -> None:
        self._store_progress()
        for name in list(self._steps):
            if (node := self._fleet_state.node_table.get(name)) is not None and node.online:
                self.advance(now, node)
            else:
                del self._steps[name]

    def advance(self, now: float, node: Node) -> None:
        """Send the node its next step, if one is due."""
        step = self._steps.get(node.node)
        if step is None or now < step.due_at:
            return
        if not self._can_sign or not self._has_next_step(now, node):
            del self._steps[node.node]
            return
        if node.profile.cas == self._cas:
            self._enrolments.send_certificate(now, node)
        elif self._drops_a_ca(node) and not self._has_current_tables(node):
            return  # its stored tables carry the coordinator's old certificate, which it could no longer verify
        else:
            _, announced_site = node.announced_location
            update = TrustUpdate(self._trust_list)
            self._fleet_state.effects.emit(SendToNode(node.node, announced_site or node.profile.site, update))
        step.due_at = now + step.retry_s
        step.retry_s = min(2 * step.retry_s, MAX_RETRY_S)

    def _store_progress(self) -> None:
        for node in self._fleet_state.node_table.known(sorted(self._unstored)):
            self._fleet_state.effects.write(node.row())
        self._unstored.clear()

    def _has_next_step(self, now: float, node: Node) -> bool:
        if node.node in self._fleet_state.revocations or self._obstacle(now, node):
            return False
        if node.profile.cas == self._cas:
            return not self._has_moved(node)
        return bool(node.profile.cas and node.profile.cas[0] == self._cas[-1])  # it believes only its newest CA

    def _drops_a_ca(self, node: Node) -> bool:
        return not set(node.profile.cas or ()) <= set(self._cas)

    def _has_current_tables(self, node: Node) -> bool:
        return node.has_confirmed_desired and not node.awaits_heartbeat

    @cached_property
    def _trust_list(self) -> bytes:
        issuer = self._fleet_state.credentials.issuer
        assert issuer is not None
        return issuer.trust_list()

    @property
    def _can_sign(self) -> bool:
        """Whether the coordinator has the key of every CA that it trusts."""
        issuer = self._fleet_state.credentials.issuer
        return issuer is not None and (issuer.previous is not None) == self.is_under_way

    # -- status ------------------------------------------------------------------------------

    def status(self, now: float) -> CaStatus:
        """Tell how far the change has come. Raise Refused if the fleet has no CA."""
        if not self._cas:
            raise Refused("the coordinator has no `identity:`, so the fleet has no CA; `fogctl broker init` makes one")
        self._store_progress()  # a restart must not take back what an operator has been told
        revocations = self._fleet_state.revocations
        nodes = [node for node in self._fleet_state.node_table if node.node not in revocations]
        moved = [node for node in nodes if self._has_moved(node)]
        status = CaStatus(now=now, ca=self._cas[0], moved_nodes=tuple(node.node for node in moved))
        if not self.is_under_way:
            behind = tuple(node.node for node in moved if self._drops_a_ca(node))
            return replace(status, trusting_old_ca=behind, problems=self._problems() if behind else ())
        operators = sorted(name for name in self._operator_names() if name not in revocations)
        moved_operators = tuple(name for name in operators if revocations.operator_ca(name) == self._cas[0])
        waiting_operators = (
            CaMember(name=name, kind="operator", reason="has not used a certificate of the new CA yet")
            for name in operators
            if name not in moved_operators
        )
        return replace(
            status,
            old_ca=self._cas[1],
            moved_operators=moved_operators,
            waiting=(*self._waiting_nodes(now, nodes), *waiting_operators),
            by_hand=tuple(self._members_to_move_by_hand(nodes)),
            problems=self._problems(),
        )

    def query_obstacle(self, node: Node, operator: CertificateHolder | None) -> str:
        """Return why the node cannot seal an answer for this operator, as words that follow its name, or ''."""
        holder = node.certificate_holder
        if operator is None or holder is None or not node.online or not self.is_under_way:
            return ""
        if operator.ca in (node.profile.cas or (holder.ca,)):
            return ""
        return "does not trust the CA of your certificate yet; `fogctl ca status` says what it needs"

    def _has_moved(self, node: Node) -> bool:
        """Whether the node has a certificate of the newest CA, which its agent accepts only if it trusts that CA."""
        holder = node.certificate_holder
        return holder is not None and holder.ca == self._cas[0]

    def _operator_names(self) -> set[str]:
        """Return the operators of the configuration or, if it names none, those that have signed a request."""
        if self._operators.is_unrestricted:
            return set(self._fleet_state.revocations.operator_expiries())
        return set(self._operators)

    def _waiting_nodes(self, now: float, nodes: list[Node]) -> Iterator[CaMember]:
        for node in nodes:
            if self._has_moved(node) or not node.profile.certificate:
                continue
            reason = self._obstacle(now, node) or self._progress(node)
            since = None if node.online else node.last_message_at or None
            yield CaMember(name=node.node, kind="node", reason=reason, since=since)
        node_table = self._fleet_state.node_table
        invited = self._enrolments.invited_nodes
        admitted = {name for name, record in node_table.records.items() if not record.device}
        for name in sorted(invited | admitted):
            if node_table.get(name) is None and name not in self._fleet_state.revocations:
                reason = "has not joined yet" if name in invited else "has never connected"
                yield CaMember(name=name, kind="node", reason=f"{reason}; start it, or `fogctl node rm {name}`")

    def _obstacle(self, now: float, node: Node) -> str:
        """Return why the node cannot move until somebody acts, or ''."""
        holder = node.certificate_holder
        remedy = f"`fogctl enroll {node.node} --replace` makes a line for a new one"
        if holder is None:
            return f"has a certificate of another fleet or key; {remedy}"
        if holder.expires_at <= self._wall_clock.unix_time(now):
            return f"has a certificate that has expired; {remedy}"
        if node.needs_upgrade:
            return node.upgrade_advice
        if self._enrolments.renewal_refusal(node.node):
            return f"is not admitted to the fleet; `fogctl node show {node.node}` says why"
        return ""

    def _progress(self, node: Node) -> str:
        if not node.online:
            return "is away, and moves when it returns"
        step = self._steps.get(node.node)
        if step is not None and step.retry_s > 4 * FIRST_RETRY_S:
            return "does not store what it is sent; `journalctl -u fog-agent` there says why"
        return "is moving" if self._can_sign else "waits for the coordinator"

    def _members_to_move_by_hand(self, nodes: list[Node]) -> Iterator[CaMember]:
        for node in nodes:
            if not node.profile.certificate:
                yield CaMember(name=node.node, kind="node", reason="has no certificate, so its CA file is not changed")
        for name, record in sorted(self._fleet_state.node_table.records.items()):
            if record.device and "infer" in record.effective_rights:
                yield CaMember(name=name, kind="device", reason="runs no agent")

    def _problems(self) -> tuple[str, ...]:
        if self._can_sign:
            return ()
        return ("the coordinator moves no node, because it lacks the new CA's key: give it `ca_key:`, and restart it",)
