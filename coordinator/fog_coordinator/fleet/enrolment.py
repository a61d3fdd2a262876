"""One-time keys, and the certificates that nodes get for them and later in their place (ADR 36). Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused, WireError
from fog_common.identity.enrolment_token import SECRET_BYTES, OneTimeKey
from fog_common.identity.interfaces import Holder, Issuer, Keys
from fog_common.ids import CLOUD_SITE, COORDINATOR, Id
from fog_common.wire import topics
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.enrolment import TicketList, TicketShown
from fog_common.wire.api.requests import EnrolNodes
from fog_common.wire.clocks import utc
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRefusal, EnrolRequest, Renewal
from fog_common.wire.types import Finite, ShortBytes, Text, Tier, Word
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.security.audit import Audit
from fog_coordinator.security.operators import Operators
from fog_coordinator.state.effects import BrokerGuest, Row, Tables, Tell
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.wall_clock import WallClock

REMEMBERED_S: Final = 86_400.0
"""Time after its expiry for which a ticket stays, so that a late node hears why it is refused."""
OFFER_S: Final = 600.0
"""Longest time between two renewals for a node that does not take them."""


class EnrolTicket(Struct, frozen=True):
    """A node's one-time key as the journal has it, without its secret. A node has at most one."""

    node: Id
    tier: Tier
    site: Id
    token: Word
    """Of the operator's question, which may come again."""
    salt: Text
    """The secret follows from this and the coordinator's private key."""
    made_at: Finite
    expires_at: Finite
    used_by: ShortBytes = b""
    """The public key for which it was spent."""
    closed: bool = False
    """The node has stored its certificate, or the time is over: the broker needs no user for it."""
    offset_s: Finite = 0.0
    """The wall clock minus the times above, when they were set."""

    def row(self) -> Row:
        return Row("tickets", (self.node,), msgspec.msgpack.encode(self))


decode_ticket = msgspec.msgpack.Decoder(EnrolTicket).decode


class Enrolments:
    """Issues one-time keys to operators, exchanges them for certificates, and renews these."""

    def __init__(
        self,
        fleet_state: FleetState,
        tables: Tables,
        audit: Audit,
        operators: Operators,
        admit: Callable[[float, str, NodeRecord], None],
        wall: WallClock,
    ) -> None:
        """admit: as Core.admit."""
        self._fleet_state, self._audit, self._operators, self._admit = fleet_state, audit, operators, admit
        self._wall = wall
        self._tickets = {ticket.node: self._aged(ticket) for ticket in (decode_ticket(body) for _, body in tables.get("tickets", []))}
        if fleet_state.credentials.issuer is None:
            self._tickets.clear()
        for ticket in self._tickets.values():
            if not ticket.closed:
                self._invite(ticket)

    def __contains__(self, node: object) -> bool:
        return node in self._tickets

    # -- operators ---------------------------------------------------------------------------

    def enrol(self, now: float, operator: Holder | None, question: EnrolNodes) -> TicketList:
        """A ticket for all of the nodes or for none; the same token gets the same ones again. ConfigError, Refused.

        operator: the signer of the question, for whom the reply is sealed.
        """
        if self._fleet_state.credentials.issuer is None:
            raise Refused("the coordinator cannot sign certificates: its configuration lacks `ca_key:`; `fogctl broker init` makes a CA")
        if operator is None:
            raise Refused(
                "the lines are secret, and are sent only to a fogctl with `identity:` in its configuration; `fogctl broker init` writes one"
            )
        names = tuple(dict.fromkeys(question.nodes))
        new = [name for name in names if name not in self._tickets or self._tickets[name].token != question.token]
        for ticket in [self._drafted(now, operator.name, name, question) for name in new]:
            self.withdraw(ticket.node)
            self._put(ticket)
            self._invite(ticket)
        shown = tuple(
            TicketShown(
                node=ticket.node,
                tier=ticket.tier,
                site=ticket.site,
                secret=self._key(ticket).secret,
                made_at=ticket.made_at,
                expires_at=ticket.expires_at,
            )
            for ticket in (self._tickets[name] for name in names)
        )
        users = self._fleet_state.broker_users
        listed = TicketList(tickets=shown, password_port=0, certificate_ends_at=self._end(now))
        if not users.managed:
            return listed
        is_ready = all(users.is_confirmed(self._key(self._tickets[name]).login) for name in names)
        pending = "" if is_ready else "; ".join(users.troubles(now)) or "the broker has not confirmed the one-time users"
        return replace(listed, password_port=self._fleet_state.credentials.password_port, pending=pending)

    def withdraw(self, node: str) -> None:
        """The node's line, if it has one, does not work any more."""
        if (ticket := self._tickets.pop(node, None)) is not None:
            self._fleet_state.out.write(Row("tickets", (node,), None))
            self._dismiss(ticket)

    def _drafted(self, now: float, user: str, name: str, question: EnrolNodes) -> EnrolTicket:
        registry = self._fleet_state.registry
        if name == user:
            raise ConfigError(f"{name!r} is the user of an operator; a node needs a name of its own")
        if why := self._bar(name):
            raise Refused(why)
        node = registry.get(name)
        if not question.replace and (name in registry.keys or (node is not None and node.holder is not None)):
            raise Refused(f"{name} has a key already; with --replace, that key becomes invalid once the new line is used")
        known = registry.records.get(name) or (node.profile if node is not None else NodeRecord("edge", "home"))
        salt = f"{name} {now!r} {question.token}"  # with the time, a token that is used again never brings back an old line
        tier, site = question.tier or known.tier, question.site or known.site
        return EnrolTicket(name, tier, site, question.token, salt, now, now + question.expires_s, offset_s=self._wall.offset_s)

    def _aged(self, ticket: EnrolTicket) -> EnrolTicket:
        """A ticket of an earlier process. While `now` is ahead of the wall clock it stands still between processes; that time counts too."""
        unseen_s = max(0.0, self._wall.offset_s - ticket.offset_s)
        return replace(ticket, made_at=ticket.made_at - unseen_s, expires_at=ticket.expires_at - unseen_s, offset_s=ticket.offset_s + unseen_s)

    def _bar(self, name: str) -> str | None:
        """Why no node may have this name; None if one may."""
        record = self._fleet_state.registry.records.get(name)
        if name == COORDINATOR or name in self._operators or (record is not None and record.device):
            return f"{name!r} is the user of an operator, a device or the coordinator; a node needs a name of its own"
        return self._fleet_state.revocations.refusal(name)

    # -- nodes -------------------------------------------------------------------------------

    def on_request(self, now: float, sender: str, request: EnrolRequest) -> None:
        """WireError unless the sender is the one-time user or the node itself."""
        if sender not in (request.user, request.node):
            raise WireError(f"the enrolment of {request.node!r} came from {sender!r}", "wrong_sender")
        ticket = self._tickets.get(request.node)
        if ticket is None or self._key(ticket).user != request.user:
            answer = EnrolAnswer(request.public_key, "unknown")
        elif (refusal := self._refusal(now, ticket, request)) is not None:
            self._audit.refused(now, ticket.node, "node.join", ticket.node, refusal)
            answer = EnrolAnswer(request.public_key, refusal)
        elif request.stored:
            self._close(ticket)
            return
        else:
            answer = self._spend(now, ticket, request.public_key)
        self._fleet_state.out.emit(Tell(sender, request.site, answer, topics.ENROL))

    def _refusal(self, now: float, ticket: EnrolTicket, request: EnrolRequest) -> EnrolRefusal | None:
        keys, _ = self._authority
        if not self._key(ticket).has_marked(request.statement, request.mark):
            return "altered"
        if not keys.is_signed(request.statement, request.signature, Holder(ticket.node, "node", request.public_key, 0, now)):
            return "altered"
        if ticket.used_by not in (b"", request.public_key):
            return "used"
        if now >= ticket.expires_at:
            return "expired"
        return "barred" if self._bar(ticket.node) else None

    def _spend(self, now: float, ticket: EnrolTicket, public_key: bytes) -> EnrolAnswer:
        """The rows are written before the answer is emitted, so that a crash cannot give the ticket to a second key."""
        fleet_state, name = self._fleet_state, ticket.node
        certificate = self._issued(now, name, public_key)
        if not ticket.used_by:
            self._put(replace(ticket, used_by=public_key))
            fleet_state.out.write(fleet_state.registry.enrol(name, public_key))
            old = fleet_state.registry.records.get(name)
            self._admit(now, name, NodeRecord(ticket.tier, ticket.site, old.rights if old is not None else None))
            self._audit.changed(now, name, ticket.token, "node.join", f"{name} key={public_key.hex()[:16]}")
            fleet_state.tell_changed(now)
        answer = EnrolAnswer(
            public_key, None, certificate, self._authority[1].certificate, ticket.tier, ticket.site, not fleet_state.credentials.seals
        )
        return replace(answer, mark=self._key(ticket).mark(answer.statement))

    def renew(self, now: float, node: Node) -> None:
        """Send a new certificate for the same key if less than half of a lifetime is left of the announced one."""
        fleet_state, holder, lifetime_s = self._fleet_state, node.holder, self._fleet_state.rules.certificate_s
        if holder is None or not 0 < holder.expires_at - self._wall.at(now) < lifetime_s / 2 or now < node.renew_at:
            return
        if fleet_state.credentials.issuer is not None and not self._bar(node.node) and not fleet_state.registry.records.lack(node.node):
            node.renew_at = now + min(OFFER_S, lifetime_s / 10)
            fleet_state.out.emit(Tell(node.node, node.announced[1] or node.profile.site, Renewal(self._issued(now, node.node, holder.public_key))))

    def troubles(self, now: float, node: Node) -> list[str]:
        """Faults of the node's certificate, and ways for the broker to bypass it, as sentences for a person."""
        is_open = node.profile.insecure and node.holder is not None and self._fleet_state.credentials.seals
        downgrade = (
            "would accept jobs that are not sealed; remove `insecure: true` from its agent.yaml once its older jobs have ended, and restart it"
        )
        return [*self._certificate_troubles(now, node), *([downgrade] if is_open else [])]

    def _certificate_troubles(self, now: float, node: Node) -> list[str]:
        remedy = f"`fogctl enroll {node.node} --replace` makes a line for a new one"
        if node.holder is None:
            is_foreign = bool(node.profile.certificate) and self._fleet_state.credentials.keys is not None
            why = "its certificate belongs to another fleet, or not to the key that was enrolled last"
            return [f"{why}; restart its agent if it has just joined, otherwise {remedy}"] if is_foreign else []
        if (left_s := node.holder.expires_at - self._wall.at(now)) <= 0:
            today = utc(self._wall.at(now)).partition(" ")[0]
            return [f"its certificate has expired, and can no longer be renewed; {remedy}, unless the coordinator's date, {today}, is wrong"]
        if left_s < self._fleet_state.rules.certificate_s / 4:
            return [f"its certificate expires in {left_s / 86400:.1f} days; renewal needs the node online, and `ca_key:` at the coordinator"]
        return []

    def sweep(self, now: float) -> None:
        for ticket in [ticket for ticket in self._tickets.values() if now >= ticket.expires_at]:
            self._close(ticket)
            if now >= ticket.expires_at + REMEMBERED_S:
                self.withdraw(ticket.node)

    # -- inside ------------------------------------------------------------------------------

    @property
    def _authority(self) -> tuple[Keys, Issuer]:
        credentials = self._fleet_state.credentials
        assert credentials.keys is not None and credentials.issuer is not None, "there are no tickets without a CA"
        return credentials.keys, credentials.issuer

    def _key(self, ticket: EnrolTicket) -> OneTimeKey:
        return OneTimeKey(self._authority[0].secret(f"enrolment {ticket.salt}")[:SECRET_BYTES])

    def _end(self, now: float) -> float:
        """Unix time at which a new certificate ends."""
        return self._wall.at(now) + self._fleet_state.rules.certificate_s

    def _issued(self, now: float, name: str, public_key: bytes) -> bytes:
        keys, issuer = self._authority
        certificate = issuer.issue(name, "node", public_key, self._end(now))
        self._fleet_state.revocations.issued(keys.holder(certificate))
        return certificate

    def _put(self, ticket: EnrolTicket) -> None:
        self._tickets[ticket.node] = ticket
        self._fleet_state.out.write(ticket.row())

    def _close(self, ticket: EnrolTicket) -> None:
        if not ticket.closed:
            self._put(replace(ticket, closed=True))
            self._dismiss(ticket)

    def _invite(self, ticket: EnrolTicket) -> None:
        key, fleet = self._key(ticket), self._fleet_state.credentials.fleet
        writes, reads = topics.to_coordinator(fleet, key.user, topics.ENROL), topics.from_coordinator(fleet, CLOUD_SITE, key.user, topics.ENROL)
        self._fleet_state.broker_users.admit(ticket.node, "node")  # its certificate then works at once
        self._fleet_state.broker_users.invite(key.login, BrokerGuest(key.password, writes=(writes,), reads=(reads,)))

    def _dismiss(self, ticket: EnrolTicket) -> None:
        self._fleet_state.broker_users.dismiss(self._key(ticket).login)
