"""Runs the coordinator on a pretend computer whose clocks and disk a test controls.

The coordinator is built as `fog-coordinator run` builds it, with a real journal (its SQLite database) and real keys. It
has no broker and no thread: each call here runs one pass of its event loop. Requests come from the operator `ada`.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from fog_common.bus.base import Connected, Received
from fog_common.identity.enrolment_token import EnrolmentToken
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import PrivateKey
from fog_common.wire import topics
from fog_common.wire.api.requests import ApiRequest, EnrolNodes
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, ControlMessage, Heartbeat, Profile, Reply, Request
from fog_common.wire.security.enrolment import EnrolAnswer
from fog_coordinator.shell import app, leadership, service
from fog_coordinator.shell.config import CoordinatorConfig
from foglearn.client import Signer
from foglearn.fleet.identities import Identities
from support.enrolling import request_of

DAY_S = 86_400.0
REQUEST_TOPIC = topics.REQUEST.format(fleet="main", sender="ada", kind="request~s1")


class CoordinatorHost:
    """The computer, which also stands in for the coordinator's MQTT client.

    `now` is the true Unix time, and the computer's clock is ahead of it by `clock_error_s`. `published` lists the
    messages that the coordinator has sent.
    """

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.identities = Identities(folder / "keys", "main")
        identity = self.identities.issue("coordinator", "coordinator")
        self.config = CoordinatorConfig(
            state_dir=str(folder / "state"), identity=identity, ca_key=str(self.identities.ca_key)
        )
        self.signer = Signer(Keyring.read(self.identities.issue("ada", "operator")), "s1", insecure=False)
        self.journal_file = folder / "state" / "journal.sqlite"
        self.now = time.time()
        self.clock_error_s = 0.0
        self.published = list[ControlMessage]()
        self._probe: Received | None = None
        self._request_count = 0
        self.service: Any = None
        patch.setattr(
            service, "time", SimpleNamespace(time=lambda: self.now + self.clock_error_s, monotonic=lambda: self.now)
        )
        patch.setattr(service.Service, "run", lambda built: setattr(self, "service", built))
        patch.setattr(leadership, "MqttBus", lambda *_, **__: self)
        patch.setattr(app, "stop_on_signals", lambda _: None)
        patch.setattr(app, "log_to_stderr", lambda *_: None)

    def start(self, clock_error_s: float = 0.0, down_s: float = 5.0) -> None:
        """Start or restart the coordinator after `down_s` seconds, with this error in its clock."""
        self.stop()
        self.now += down_s
        self.clock_error_s = clock_error_s
        app.serve(self.config)
        self.service._process_batch(Connected())

    def stop(self) -> None:
        if self.service is not None:
            self.service._journal.close()

    def fill_disk(self, full: bool = True) -> None:
        """Make the journal's writes fail as on a full disk, or let them succeed again.

        Triggers refuse inserts into two tables, to one of which every transaction writes.
        """
        with closing(sqlite3.connect(self.journal_file)) as database:
            query = "SELECT name FROM sqlite_master WHERE name IN ('meta', 'ballast')"
            for (table,) in database.execute(query).fetchall():
                refusal = f"BEFORE INSERT ON {table} BEGIN SELECT RAISE(ABORT, 'database or disk is full'); END"
                database.execute(f"CREATE TRIGGER full_{table} {refusal}" if full else f"DROP TRIGGER full_{table}")

    def publish(self, topic: str, payload: bytes, qos: int = 0) -> None:
        if topics.parse(topic).kind == topics.PROBE:
            self._probe = Received(topic, payload)
        else:
            self.published.append(messages.decode(payload))

    def wait(self, seconds: float) -> None:
        """To the coordinator, one long wait looks as if its process had been frozen."""
        self.now += seconds
        probe, self._probe = self._probe, None
        self.service._process_batch(probe)

    def send(self, topic: str, message: ControlMessage) -> list[Any]:
        """Deliver a message, and return the messages that the coordinator publishes in response."""
        before = len(self.published)
        self.now += 0.001
        self.service._process_batch(Received(topic, messages.encode(message)))
        return self.published[before:]

    def sign(self, api_request: ApiRequest[Any]) -> Request:
        self._request_count += 1
        return self.signer.sign_request(
            Request(f"r{self._request_count}", api_request.command, msgspec.to_builtins(api_request))
        )

    def reply(self, request: Request) -> Reply | None:
        """Send a signed request, and return the verified reply, or None if the request's time stamp was too old."""
        (reply,) = [message for message in self.send(REQUEST_TOPIC, request) if isinstance(message, Reply)]
        return self.signer.open_reply(reply)

    def ask(self, api_request: ApiRequest[Any]) -> Reply:
        """Sign and send a request, up to three times, and return the reply with its body decoded into a struct."""
        for _ in range(3):
            reply = self.reply(self.sign(api_request))
            if reply is not None:
                break
        assert reply is not None
        return reply if reply.error else replace(reply, body=msgspec.convert(reply.body, api_request.reply_type))

    def invite(self, node: str) -> EnrolmentToken:
        """Return a token with which a new node can enrol, that is, get its certificate."""
        reply = self.ask(EnrolNodes((node,), f"t{self._request_count}"))
        assert not reply.error, reply.error
        (token,) = reply.body.tickets
        return EnrolmentToken(
            node,
            "main",
            "127.0.0.1",
            1,
            2,
            self.signer.keys.ca_key,
            token.secret,
            int(token.made_at),
            int(token.expires_at),
        )

    def join(self, invitation: EnrolmentToken, key: PrivateKey) -> EnrolAnswer:
        """Ask for a certificate for `key`, as the invited node would."""
        published = self.send(
            topics.to_coordinator("main", invitation.key.user, topics.ENROL), request_of(invitation, key)
        )
        return next(message for message in published if isinstance(message, EnrolAnswer))

    def announce(self, node: str, valid_s: float = 1e7, tier: str = "edge", **heartbeat_fields: Any) -> list[Any]:
        """Let a node announce itself with a new certificate and send a heartbeat. Return the coordinator's messages."""
        certificate = Keyring.read(self.identities.issue(node, "node", valid_s=valid_s)).certificate
        profile = Profile(tier, "home", certificate=certificate)
        topic = topics.to_coordinator("main", node)
        return [
            *self.send(topic, Announce(node, "n", profile)),
            *self.send(topic, Heartbeat(node, "n", **heartbeat_fields)),
        ]
