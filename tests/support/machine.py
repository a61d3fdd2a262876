"""A machine whose clocks and disk a test controls, with the coordinator as `fog-coordinator run` builds it. Its loop is turned by hand."""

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
from fog_common.identity.enrolment_token import Invitation
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import PrivateKey
from fog_common.wire import topics
from fog_common.wire.api.requests import EnrolNodes, Question
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Control, Heartbeat, Profile, Reply, Request
from fog_common.wire.security.enrolment import EnrolAnswer
from fog_coordinator.shell import app, leadership, service
from fog_coordinator.shell.config import CoordinatorConfig
from foglearn.client import Signer
from foglearn.fleet.identities import Identities
from support.enrolling import request_of

DAY_S = 86_400.0
REQUESTS = topics.REQUEST.at(fleet="main", sender="ada", kind="request~s1")


class Machine:
    """`now` is the true Unix time, `wrong_s` what the machine's clock adds to it, and `said` what the coordinator has published."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.identities = Identities(folder / "keys", "main")
        identity = self.identities.of("coordinator", "coordinator")
        self.config = CoordinatorConfig(state_dir=str(folder / "state"), identity=identity, ca_key=str(self.identities.ca_key))
        self.signer = Signer(Keyring.read(self.identities.of("ada", "operator")), "s1", insecure=False)
        self.journal_file = folder / "state" / "journal.sqlite"
        self.now, self.wrong_s, self.said, self._asked = time.time(), 0.0, list[Control](), 0
        self.service: Any = None
        patch.setattr(service, "time", SimpleNamespace(time=lambda: self.now + self.wrong_s, monotonic=lambda: self.now))
        patch.setattr(service.Service, "run", lambda built: setattr(self, "service", built))
        patch.setattr(leadership, "MqttBus", lambda *_, **__: self)
        patch.setattr(app, "stop_on_signals", lambda _: None)
        patch.setattr(app, "log_to_stderr", lambda *_: None)

    def start(self, wrong_s: float = 0.0, down_s: float = 5.0) -> None:
        self.stop()
        self.now, self.wrong_s = self.now + down_s, wrong_s
        app.serve(self.config)
        self.service._turn(Connected())

    def stop(self) -> None:
        if self.service is not None:
            self.service._journal.close()

    def fill_disk(self, full: bool = True) -> None:
        """Every transaction of the journal writes to one of these tables."""
        with closing(sqlite3.connect(self.journal_file)) as database:
            for (table,) in database.execute("SELECT name FROM sqlite_master WHERE name IN ('meta', 'ballast')").fetchall():
                refusal = f"BEFORE INSERT ON {table} BEGIN SELECT RAISE(ABORT, 'database or disk is full'); END"
                database.execute(f"CREATE TRIGGER full_{table} {refusal}" if full else f"DROP TRIGGER full_{table}")

    def publish(self, topic: str, payload: bytes, qos: int = 0) -> None:
        self.said.append(messages.decode(payload))

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.service._turn(None)

    def send(self, topic: str, message: Control) -> list[Any]:
        """What the coordinator says to it."""
        before, self.now = len(self.said), self.now + 0.001
        self.service._turn(Received(topic, messages.encode(message)))
        return self.said[before:]

    def signed(self, question: Question[Any]) -> Request:
        self._asked += 1
        return self.signer.signed(Request(f"r{self._asked}", question.verb, msgspec.to_builtins(question)))

    def reply(self, request: Request) -> Reply | None:
        """None if its stamp is too old."""
        (reply,) = [message for message in self.send(REQUESTS, request) if isinstance(message, Reply)]
        return self.signer.opened(reply)

    def ask(self, question: Question[Any]) -> Reply:
        """The reply, with its body as a struct."""
        reply = self.reply(self.signed(question)) or self.reply(self.signed(question)) or self.reply(self.signed(question))
        assert reply is not None
        return reply if reply.error else replace(reply, body=msgspec.convert(reply.body, question.body))

    def line(self, node: str) -> Invitation:
        reply = self.ask(EnrolNodes((node,), f"t{self._asked}"))
        assert not reply.error, reply.error
        (ticket,) = reply.body.tickets
        return Invitation(node, "main", "127.0.0.1", 1, 2, self.signer.keys.ca_key, ticket.secret, int(ticket.made_at), int(ticket.expires_at))

    def join(self, line: Invitation, key: PrivateKey) -> EnrolAnswer:
        said = self.send(topics.to_coordinator("main", line.key.user, topics.ENROL), request_of(line, key))
        return next(message for message in said if isinstance(message, EnrolAnswer))

    def greet(self, node: str, valid_s: float = 1e7, tier: str = "edge", **beat: Any) -> list[Any]:
        """The node announces a certificate, and sends a heartbeat."""
        profile = Profile(tier, "home", certificate=Keyring.read(self.identities.of(node, "node", valid_s=valid_s)).certificate)
        topic = topics.to_coordinator("main", node)
        return [*self.send(topic, Announce(node, "n", profile)), *self.send(topic, Heartbeat(node, "n", **beat))]
