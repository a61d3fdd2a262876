"""A coordinator with a CA, without a broker, and the other two parties of an enrolment."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from fog_common.bus.base import Received
from fog_common.identity.authority import Authority
from fog_common.identity.enrolment_token import Invitation
from fog_common.identity.keyring import Keyring, signature_of
from fog_common.identity.keys import PrivateKey, point_of
from fog_common.wire import topics
from fog_common.wire.api.requests import EnrolNodes, Question
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Heartbeat, Profile, Reply, Request
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRequest
from fog_coordinator.core import Core
from fog_coordinator.messaging.exchange import Effect, Exchange
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import Answer, JournalRecord, Tables, Tell
from foglearn.client import Signer
from support.identities import keyring

START = 1.8e9


class Office:
    """`effects` holds those of the last call, `rows` the journal."""

    def __init__(self, **options: Any) -> None:
        """options: of Core."""
        self.authority = Authority.new("main")
        self.operator = keyring(self.authority, "ada", "operator")
        self.credentials = Credentials(keyring(self.authority, "coordinator", "coordinator"), self.authority)
        self.now, self.options, self.asked = START, options, 0
        self.rows: dict[tuple[str, tuple[str | int, ...]], bytes] = {}
        self.effects: list[Effect] = []
        self.restart()

    def restart(self) -> None:
        tables: Tables = {}
        for (table, key), body in self.rows.items():
            tables.setdefault(table, []).append((key, body))
        self.core = Core("c1", tables, credentials=self.credentials, **self.options)
        self.exchange = Exchange("main", self.core, 1, lambda topic, payload: None)

    def take(self) -> list[Any]:
        """The messages for nodes."""
        self.effects = self.exchange.take()
        for row in (row for effect in self.effects if isinstance(effect, JournalRecord) for row in effect.rows):
            self.rows.pop((row.table, row.key), None)
            if row.body is not None:
                self.rows[row.table, row.key] = row.body
        return [effect.message for effect in self.effects if isinstance(effect, Tell)]

    def ask(self, question: Question[Any], keys: Keyring | None = None, signed: bool = True) -> Reply:
        """The opened reply, with its body as a struct. keys: of another operator than ada."""
        self.asked += 1
        signer, reply = Signer(keys or self.operator, "s1", insecure=True), None
        request = Request(f"r{self.asked}", question.verb, msgspec.to_builtins(question))
        topic = topics.REQUEST.at(fleet="main", sender=signer.keys.own.name, kind="request~s1")
        while reply is None:
            self.exchange.on_bus(self.now, Received(topic, messages.encode(signer.signed(request) if signed else request)))
            self.take()
            reply = signer.opened(next(effect.reply for effect in self.effects if isinstance(effect, Answer)))
        return reply if reply.error else replace(reply, body=msgspec.convert(reply.body, question.body))

    def question(self, *nodes: str, **arguments: Any) -> EnrolNodes:
        return EnrolNodes(nodes, **{"token": f"t{self.asked}", **arguments})

    def line(self, node: str, **arguments: Any) -> Invitation:
        reply = self.ask(self.question(node, **arguments))
        assert not reply.error, reply.error
        (ticket,) = reply.body.tickets
        return Invitation(node, "main", "10.0.0.5", 8883, 8884, self.operator.ca_key, ticket.secret, int(ticket.made_at), int(ticket.expires_at))

    def send(self, request: EnrolRequest) -> EnrolAnswer | None:
        self.exchange.on_bus(self.now, Received(topics.to_coordinator("main", request.user, topics.ENROL), messages.encode(request)))
        return next((message for message in self.take() if isinstance(message, EnrolAnswer)), None)

    def join(self, line: Invitation, key: PrivateKey) -> EnrolAnswer:
        answer = self.send(request_of(line, key))
        assert answer is not None
        return answer

    def hear(self, node: str, certificate: bytes) -> list[Any]:
        """The node announces this certificate and sends a heartbeat; returns the messages for it."""
        self.core.on_announce(self.now, Announce(node, "n1", Profile(tier="edge", site="home", certificate=certificate)))
        self.core.on_heartbeat(self.now, Heartbeat(node, "n1", uptime_s=self.now - START))
        return self.take()


def request_of(line: Invitation, key: PrivateKey, **changes: Any) -> EnrolRequest:
    request = replace(EnrolRequest(line.node, line.key.user, "cloud", point_of(key.public_key())), **changes)
    return replace(request, signature=signature_of(key, request.statement), mark=line.key.mark(request.statement))
