"""Plays all three parties of an enrolment, by which a new node gets its certificate, for tests without a broker.

An operator asks the coordinator for a token that invites the node. The node presents the token and its public key, and
the coordinator's certificate authority issues the certificate.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from fog_common.bus.base import Received
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.enrolment_token import EnrolmentToken
from fog_common.identity.keyring import Keyring, sign_statement
from fog_common.identity.keys import PrivateKey, encode_public_key
from fog_common.wire import topics
from fog_common.wire.api.requests import ApiRequest, EnrolNodes
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Heartbeat, Profile, Reply, Request
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRequest
from fog_coordinator.core import Core
from fog_coordinator.messaging.exchange import Effect, Exchange
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import JournalRecord, JournalTables, SendReply, SendToNode
from foglearn.client import Signer
from support.identities import keyring

START_TIME = 1.8e9


class EnrolmentHarness:
    """A coordinator's core (its logic, without I/O), to which the test speaks as the operator `ada` or as a node.

    `effects` lists the actions that the core asked for in the last call. `journal_rows` stands in for its database, and
    survives `restart`.
    """

    def __init__(self, **options: Any) -> None:
        """Start the core, to which `options` are passed."""
        self.authority = CertificateAuthority.new("main")
        self.operator = keyring(self.authority, "ada", "operator")
        self.credentials = Credentials(keyring(self.authority, "coordinator", "coordinator"), self.authority)
        self.now = START_TIME
        self.options = options
        self.request_count = 0
        self.journal_rows: dict[tuple[str, tuple[str | int, ...]], bytes] = {}
        self.effects: list[Effect] = []
        self.restart()

    def restart(self) -> None:
        tables: JournalTables = {}
        for (table, key), body in self.journal_rows.items():
            tables.setdefault(table, []).append((key, body))
        self.core = Core("c1", tables, credentials=self.credentials, **self.options)
        self.exchange = Exchange("main", self.core, 1, lambda topic, payload: None)

    def take_messages(self) -> list[Any]:
        """Apply the core's writes to `journal_rows`, and return its new messages to nodes."""
        self.effects = self.exchange.take_effects()
        for row in (row for effect in self.effects if isinstance(effect, JournalRecord) for row in effect.rows):
            self.journal_rows.pop((row.table, row.key), None)
            if row.body is not None:
                self.journal_rows[row.table, row.key] = row.body
        return [effect.message for effect in self.effects if isinstance(effect, SendToNode)]

    def ask(self, api_request: ApiRequest[Any], keys: Keyring | None = None, signed: bool = True) -> Reply:
        """Send an operator's request, and return the verified reply with its body decoded into a struct.

        `keys` are those of an operator other than `ada`.
        """
        self.request_count += 1
        signer = Signer(keys or self.operator, "s1", insecure=True)
        reply = None
        request = Request(f"r{self.request_count}", api_request.command, msgspec.to_builtins(api_request))
        topic = topics.REQUEST.format(fleet="main", sender=signer.keys.local_holder.name, kind="request~s1")
        while reply is None:
            self.exchange.on_bus(
                self.now, Received(topic, messages.encode(signer.sign_request(request) if signed else request))
            )
            self.take_messages()
            reply = signer.open_reply(next(effect.reply for effect in self.effects if isinstance(effect, SendReply)))
        return reply if reply.error else replace(reply, body=msgspec.convert(reply.body, api_request.reply_type))

    def enrol_request(self, *nodes: str, **arguments: Any) -> EnrolNodes:
        return EnrolNodes(nodes, **{"token": f"t{self.request_count}", **arguments})

    def invite(self, node: str, **arguments: Any) -> EnrolmentToken:
        reply = self.ask(self.enrol_request(node, **arguments))
        assert not reply.error, reply.error
        (token,) = reply.body.tickets
        return EnrolmentToken(
            node,
            "main",
            "10.0.0.5",
            8883,
            8884,
            self.operator.ca_key,
            token.secret,
            int(token.made_at),
            int(token.expires_at),
        )

    def send(self, request: EnrolRequest) -> EnrolAnswer | None:
        self.exchange.on_bus(
            self.now, Received(topics.to_coordinator("main", request.user, topics.ENROL), messages.encode(request))
        )
        return next((message for message in self.take_messages() if isinstance(message, EnrolAnswer)), None)

    def join(self, invitation: EnrolmentToken, key: PrivateKey) -> EnrolAnswer:
        answer = self.send(request_of(invitation, key))
        assert answer is not None
        return answer

    def announce(self, node: str, certificate: bytes) -> list[Any]:
        """Let a node announce this certificate and send a heartbeat. Return the coordinator's messages to nodes."""
        self.core.on_announce(
            self.now, Announce(node, "n1", Profile(tier="edge", site="home", certificate=certificate))
        )
        self.core.on_heartbeat(self.now, Heartbeat(node, "n1", uptime_s=self.now - START_TIME))
        return self.take_messages()


def request_of(invitation: EnrolmentToken, key: PrivateKey, **changes: Any) -> EnrolRequest:
    """Return the invited node's request for a certificate for `key`. `changes` are applied before it is signed."""
    request = replace(
        EnrolRequest(invitation.node, invitation.key.user, "cloud", encode_public_key(key.public_key())), **changes
    )
    return replace(
        request,
        signature=sign_statement(key, request.signed_bytes),
        mac=invitation.key.compute_mac(request.signed_bytes),
    )
