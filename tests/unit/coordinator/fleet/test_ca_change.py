"""What the coordinator sends and reports while the fleet's CA is replaced."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import UNSET

from fog_agent.commands.enrolment import verify_answer
from fog_common.identity.config import IdentityConfig
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import encode_public_key, generate_key
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.authority import CaStatus
from fog_common.wire.api.requests import (
    AddDevices,
    ReadAgentLog,
    ReadAttention,
    ReadCaStatus,
    ReadDataStats,
    RelayExamples,
    RevokeNode,
    RevokeOperators,
)
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Heartbeat, Profile
from fog_common.wire.data.data_stats import StatsRequest
from fog_common.wire.data.examples import ExampleOrder
from fog_common.wire.security.enrolment import Renewal, TrustUpdate
from fog_coordinator.fleet.ca_change import FIRST_RETRY_S
from fogctl.commands import enroll
from foglearn.settings import Settings
from support.changing_ca import ChangingCa
from support.enrolling import START_TIME, EnrolmentHarness
from support.identities import FAR_FUTURE

DAY = 86_400.0


class Changing(EnrolmentHarness):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.ca = ChangingCa(self.authority)
        self.first = (self.authority.id,)
        self.load()

    def load(self) -> None:
        self.credentials = self.ca.credentials()
        self.restart()

    def begin(self) -> None:
        self.ca.begin()
        self.both = (self.ca.authority.id, self.ca.old.id)
        self.load()

    def hear(self, name: str, certificate: bytes, cas: Any = UNSET, confirms: bool = False) -> list[Any]:
        """Return the certificates and lists that a node is sent after its announcement and a heartbeat."""
        self.now += 1.0
        profile = Profile(tier="edge", site="home", certificate=certificate, cas=cas)
        self.core.on_announce(self.now, Announce(name, "n1", profile))
        number = self.core.node_table.get(name).desired_number if confirms else 0
        self.core.on_heartbeat(self.now, Heartbeat(name, "n1", uptime_s=self.now - START_TIME, desired_number=number))
        return [message for message in self.take_messages() if isinstance(message, Renewal | TrustUpdate)]

    def status(self) -> CaStatus:
        return self.ask(ReadCaStatus()).body

    def waiting(self) -> dict[str, str]:
        return {member.name: member.reason for member in self.status().waiting}

    def attention(self) -> list[str]:
        return [item.text for item in self.ask(ReadAttention()).body.items if item.kind == "ca"]


def test_an_operator_who_has_moved_is_told_why_a_node_that_has_not_cannot_answer():
    fleet = Changing()
    old = fleet.ca.issue("pi-1")
    fleet.begin()

    def obstacles(cas: Any, has_operator_moved: bool) -> list[bool]:
        profile = Profile(tier="edge", site="home", certificate=old, cas=cas)
        fleet.core.on_announce(fleet.now, Announce("pi-1", "n1", profile))
        keys = fleet.ca.keyring("ada", "operator", new=has_operator_moved)
        texts = (
            fleet.ask(ReadDataStats("pi-1", StatsRequest("t", "rows")), keys).body.absent,
            fleet.ask(RelayExamples("pi-1", ExampleOrder("t", "c", "job", "model", "open")), keys).body.absent,
            fleet.ask(ReadAgentLog("pi-1", b"key", keys.certificate), keys).error,
        )
        return ["does not trust the CA of your certificate yet; `fogctl ca status`" in (text or "") for text in texts]

    assert all(obstacles(fleet.first, True)) and all(obstacles(UNSET, True))
    assert not any(obstacles(fleet.first, False)) and not any(obstacles(fleet.both, True))


def test_a_node_gets_the_list_then_a_certificate_then_the_last_list():
    fleet = Changing()
    old = fleet.ca.issue("pi-1")
    assert not fleet.hear("pi-1", old, fleet.first) and not fleet.attention() and not fleet.status().old_ca
    fleet.begin()
    assert [type(message) for message in fleet.hear("pi-1", old, fleet.first)] == [TrustUpdate]
    assert not fleet.hear("pi-1", old, fleet.first)
    (renewal,) = fleet.hear("pi-1", old, fleet.both)
    before, after = map(fleet.credentials.keys.verify_certificate, (old, renewal.certificate))
    assert (after.ca, after.public_key) == (fleet.both[0], before.public_key)
    assert fleet.attention() == ["The CA is being replaced, and pi-1 and ada have not moved."]
    assert not fleet.hear("pi-1", renewal.certificate, fleet.both)
    fleet.operator = fleet.ca.keyring("ada", "operator", new=True)
    assert fleet.attention() == ["The CA is being replaced, and all nodes and operators have moved."]
    fleet.restart()
    assert (fleet.status().moved_nodes, fleet.status().waiting) == (("pi-1",), ())
    fleet.ca.finish()
    fleet.load()
    assert not fleet.hear("pi-1", renewal.certificate, fleet.both)  # it has not confirmed its new tables
    assert fleet.status().trusting_old_ca == ("pi-1",)
    assert fleet.hear("pi-1", renewal.certificate, fleet.both, confirms=True)
    assert not fleet.hear("pi-1", renewal.certificate, fleet.both[:1], confirms=True)
    assert not fleet.status().trusting_old_ca and not fleet.attention()
    fleet.hear("pi-1", old, fleet.first)
    assert fleet.core.node_table.get("pi-1").certificate_holder is None


def test_a_step_is_repeated_ever_more_rarely_and_then_reported():
    fleet = Changing()
    fleet.begin()
    old = fleet.ca.issue("pi-1")
    sent_at = [second for second in range(100) if fleet.hear("pi-1", old, fleet.first)]
    assert sent_at == [0, FIRST_RETRY_S, 3 * FIRST_RETRY_S, 7 * FIRST_RETRY_S]
    assert "does not store" in fleet.waiting()["pi-1"]


def test_a_node_that_does_not_move_keeps_getting_certificates_of_the_old_ca():
    fleet = Changing()
    old = fleet.ca.issue("pi-1", expires_at=START_TIME + 200 * DAY)
    fleet.begin()
    assert not fleet.hear("pi-1", old)
    assert "pi-1" in fleet.waiting()
    fleet.now += 100 * DAY
    (renewal,) = fleet.hear("pi-1", old)
    assert fleet.operator.verify_certificate(renewal.certificate).ca == fleet.ca.old.id


def test_a_line_from_before_or_during_the_change_works(monkeypatch: pytest.MonkeyPatch):
    fleet = Changing()
    earlier = fleet.invite("pi-1")
    fleet.begin()
    assert fleet.waiting()["pi-1"].startswith("has not joined yet")
    fleet.operator = fleet.ca.keyring("ada", "operator", new=True)
    signer = SimpleNamespace(coordinator=fleet.credentials.keys.local_holder)
    monkeypatch.setattr(Keyring, "read", lambda identity: fleet.operator)
    settings = Settings(user="ada", identity=IdentityConfig("", "", ""))
    client = SimpleNamespace(settings=settings, timeout_s=1.0, signer=signer, ask=lambda each: fleet.ask(each).body)
    monkeypatch.setattr(enroll, "time", SimpleNamespace(time=lambda: fleet.now, monotonic=lambda: 0.0))
    _, (later,) = enroll.issue_enrolment_tokens(client, fleet.enrol_request("pi-2"))
    for line in (earlier, later):
        key = generate_key()
        answer = verify_answer(line, key, messages.encode(fleet.join(line, key)))
        assert answer.ca == fleet.ca.old.certificate
        assert fleet.hear(line.node, answer.certificate, fleet.first)


def test_a_stolen_old_key_gets_no_other_key_moved():
    fleet = Changing()
    own = fleet.ca.issue("pi-1")
    fleet.hear("pi-1", own, fleet.first)
    fleet.begin()
    forged = fleet.ca.old.issue("pi-1", "node", encode_public_key(generate_key().public_key()), FAR_FUTURE)
    for _ in range(2):
        assert not fleet.hear("pi-1", forged, fleet.both)
        assert "another fleet or key" in fleet.waiting()["pi-1"]
        fleet.restart()
    assert fleet.hear("pi-1", own, fleet.both)


def test_revoked_expired_and_unadmitted_nodes_get_nothing():
    record = NodeRecord("edge", "home")
    fleet = Changing(nodes={"revoked": record, "expired": record, "unseen": record})
    fleet.hear("revoked", fleet.ca.issue("revoked"), fleet.first)
    assert not fleet.ask(RevokeNode("revoked")).error and not fleet.ask(AddDevices(("plc",), "home")).error
    fleet.begin()
    for name, expires_at in (("revoked", FAR_FUTURE), ("expired", START_TIME), ("stranger", FAR_FUTURE)):
        for cas in (fleet.first, fleet.both):
            assert not fleet.hear(name, fleet.ca.issue(name, expires_at=expires_at), cas)
    fleet.hear("plain", b"")
    waiting = fleet.waiting()
    assert sorted(waiting) == ["ada", "expired", "stranger", "unseen"]
    assert "has expired" in waiting["expired"] and "not admitted" in waiting["stranger"]
    assert [member.name for member in fleet.status().by_hand] == ["plain", "plc"]


def test_an_operator_stays_moved_and_a_revoked_one_is_not_waited_for():
    fleet = Changing(operators={"ada": "admin", "bob": "read", "eve": "read"})
    fleet.begin()
    assert sorted(fleet.waiting()) == ["ada", "bob", "eve"]
    assert not fleet.ask(RevokeOperators(("eve",))).error
    for new in (True, False):
        fleet.ask(ReadCaStatus(), fleet.ca.keyring("bob", "operator", new))
    fleet.restart()
    assert (fleet.status().moved_operators, list(fleet.waiting())) == (("bob",), ["ada"])


def test_a_coordinator_without_the_new_key_moves_nobody_and_says_so():
    fleet = Changing()
    fleet.begin()
    for issuer in (None, fleet.ca.old):
        fleet.credentials = replace(fleet.credentials, issuer=issuer)
        fleet.restart()
        assert not fleet.hear("pi-1", fleet.ca.issue("pi-1"), fleet.first)
        assert "lacks the new CA's key" in fleet.status().problems[0]
