"""Listing and revoking operators at the coordinator."""

from __future__ import annotations

import pytest
from cryptography import x509
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.bus.base import Received
from fog_common.errors import WireError
from fog_common.identity.keys import generate_key
from fog_common.identity.revoked_operators import is_genuine, sign_revoked
from fog_common.wire import topics
from fog_common.wire.api.requests import (
    AddDevices,
    ListJobs,
    ListOperators,
    ReadAudit,
    ReadRevocationList,
    RevokeNode,
    RevokeOperators,
    SubmitJob,
)
from fog_common.wire.control.messages import Announce, Desired, Heartbeat, Profile
from fog_common.wire.protocol import PROTOCOL
from fog_coordinator.api.operator_commands import MAX_FORCED_NAMES
from fog_coordinator.state.effects import JournalRecord
from support.enrolling import START_TIME, EnrolmentHarness
from support.identities import keyring

ROLES = {"ada": "admin", "ben": "admin", "cy": "submit"}
REVOKE_BEN = RevokeOperators(("ben",))


@pytest.fixture
def harness():
    return EnrolmentHarness(operators=ROLES)


@pytest.fixture
def ben(harness):
    return keyring(harness.authority, "ben", "operator")


def operators(harness):
    return {operator.name: operator for operator in harness.ask(ListOperators()).body.operators}


def lists_in(messages):
    return [message.revoked_operators for message in messages if isinstance(message, Desired)]


@pytest.mark.parametrize("roles", [ROLES, None])
@pytest.mark.parametrize("signed", [True, False])
def test_a_revoked_operator_is_refused_with_any_certificate_and_after_a_restart(roles, signed):
    harness = EnrolmentHarness(operators=roles)
    assert not harness.ask(ListJobs(), keyring(harness.authority, "ben", "operator"), signed).error
    assert not harness.ask(REVOKE_BEN).error
    for _ in range(2):
        reply = harness.ask(ListJobs(), keyring(harness.authority, "ben", "operator"), signed)
        assert reply.exit_code == 4 and "operator ben was revoked by ada" in reply.error
        harness.restart()


@pytest.mark.parametrize("kind", [topics.files_kind("s1"), topics.CONTROL])
def test_downloads_and_messages_as_a_node_are_dropped(harness, kind):
    harness.ask(REVOKE_BEN)
    with pytest.raises(WireError, match="'ben' is revoked"):
        harness.exchange.on_bus(harness.now, Received(topics.to_coordinator("main", "ben", kind), b"x"))
    assert harness.take_messages() == []


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("ada", "your own name"),
        ("bem", "did you mean 'ben'?"),
        ("zed", "`fogctl operator list`"),
        ("coordinator", "the coordinator's own user"),
        ("pi-1", "fogctl node revoke pi-1"),
        ("pi-2", "fogctl node revoke pi-2"),
        ("cam-1", "fogctl device revoke cam-1"),
    ],
)
def test_one_wrong_name_revokes_nobody(harness, name, words):
    harness.announce("pi-1", b"")
    harness.invite("pi-2")
    harness.ask(AddDevices(("cam-1",), "home"))
    reply = harness.ask(RevokeOperators(("cy", name), force=name not in ("bem", "zed")))
    assert reply.exit_code == 2 and words in reply.error
    assert {operator.state for operator in operators(harness).values()} == {"active"}


@pytest.mark.parametrize("roles", [ROLES, None])
def test_an_operator_does_not_escape_by_announcing_itself_as_a_node(roles):
    harness = EnrolmentHarness(operators=roles)
    harness.ask(ListJobs(), keyring(harness.authority, "ben", "operator"))
    harness.announce("ben", b"")
    harness.ask(RevokeNode("ben"))
    assert not harness.ask(REVOKE_BEN).error
    assert harness.core.revocations.revoked_operators == {"ben": "ada"}


def test_made_up_names_cannot_swell_the_list_or_keep_a_real_one_out(harness):
    names = tuple(f"x{number}" for number in range(MAX_FORCED_NAMES + 1))
    assert "at most 250 names" in harness.ask(RevokeOperators(names, force=True)).error
    assert not harness.ask(RevokeOperators(names[1:], force=True)).error
    assert "at most 250 names" in harness.ask(RevokeOperators(names[:1], force=True)).error
    assert not harness.ask(REVOKE_BEN).error


def test_only_an_admin_revokes_and_node_revoke_points_here(harness):
    assert "needs the role admin" in harness.ask(REVOKE_BEN, keyring(harness.authority, "cy", "operator")).error
    assert "`fogctl operator revoke ben`" in harness.ask(RevokeNode("ben")).error


def test_a_removed_operator_is_still_known_and_an_unseen_one_needs_force(harness, ben):
    harness.ask(ListJobs(), ben)
    harness.options["operators"] = {"ada": "admin"}
    harness.restart()
    assert operators(harness)["ben"].state == "removed"
    assert not harness.ask(REVOKE_BEN).error
    assert "--force" in harness.ask(RevokeOperators(("cy",))).error
    assert not harness.ask(RevokeOperators(("cy",), force=True)).error
    assert "cy was revoked by ada" in harness.ask(harness.enrol_request("cy")).error


def test_the_list_has_the_last_request_and_certificate_without_a_write_for_each(harness, ben):
    harness.ask(ListJobs(), ben)
    harness.now += 60.0
    harness.ask(ListJobs(), ben)
    assert not any(isinstance(effect, JournalRecord) for effect in harness.effects)
    listed = operators(harness)
    assert (listed["ben"].last_request_at, listed["ben"].certificate_ends_at) == (
        START_TIME + 60.0,
        ben.local_holder.expires_at,
    )
    assert (listed["cy"].role, listed["cy"].last_request_at, listed["cy"].certificate_ends_at) == ("submit", None, None)
    harness.restart()
    assert operators(harness)["ben"] == replace(listed["ben"], last_request_at=START_TIME)


def test_jobs_stay_unused_lines_go_and_the_audit_log_has_one_entry(harness, ben):
    harness.ask(SubmitJob({"name": "bens", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}), ben)
    adas_line = harness.invite("pi-1")
    ada, harness.operator = harness.operator, ben
    used_line, unused_line = harness.invite("pi-2"), harness.invite("pi-3")
    harness.join(used_line, generate_key())
    harness.operator = ada
    harness.restart()
    (first,) = harness.ask(RevokeOperators(("ben", "ben"))).body.operators
    assert (first.repeated, first.jobs, first.withdrawn) == (False, ("bens",), ("pi-3",))
    assert harness.ask(REVOKE_BEN).body.operators[0].repeated
    assert harness.join(unused_line, generate_key()).refusal == "unknown"
    assert harness.join(adas_line, generate_key()).refusal is None
    entries = harness.ask(ReadAudit()).body.entries
    assert [(entry.user, entry.what) for entry in entries if entry.verb == "operator.revoke"] == [("ada", "ben,ben")]
    assert "was revoked" in harness.core.operators.refusal("ben", "job.submit", "submit")  # which stops its loops


def test_the_revocation_list_has_the_operators_certificates(harness, ben):
    harness.ask(ListJobs(), ben)
    harness.ask(RevokeOperators(("ben", "cy")))
    reply = harness.ask(ReadRevocationList()).body
    assert (reply.nodes, reply.unknown) == (("ben",), ("cy",))
    assert [entry.serial_number for entry in x509.load_pem_x509_crl(reply.pem.encode())] == [ben.local_holder.serial]


def test_a_node_gets_the_signed_list_until_it_confirms_it(harness):
    node = keyring(harness.authority, "pi-1", "node")
    assert lists_in(harness.announce("pi-1", node.certificate)) == [UNSET]
    harness.ask(REVOKE_BEN)
    (desired,) = [effect.message for effect in harness.effects if isinstance(getattr(effect, "message", 0), Desired)]
    assert desired.revoked_operators.revoked_by == {"ben": "ada"} and is_genuine(desired.revoked_operators, node)
    harness.now += harness.core.rules.resend_s
    harness.core.on_heartbeat(harness.now, Heartbeat("pi-1", "n1", uptime_s=10.0))
    assert lists_in(harness.take_messages()) == [desired.revoked_operators]
    harness.core.on_heartbeat(harness.now, Heartbeat("pi-1", "n1", desired.number, uptime_s=11.0))
    harness.core.set_metered(harness.now, harness.core.node_table.get("pi-1"), True)
    harness.core.on_timer(harness.now)
    assert lists_in(harness.take_messages()) == [UNSET]


def test_nodes_of_another_protocol_are_named_and_sent_none(harness):
    for name, protocol in {"pi-1": PROTOCOL - 1, "pi-2": PROTOCOL}.items():
        certificate = keyring(harness.authority, name, "node").certificate
        profile = Profile(tier="edge", site="home", certificate=certificate)
        harness.core.on_announce(harness.now, Announce(name, "n1", profile, protocol=protocol))
        harness.core.on_heartbeat(harness.now, Heartbeat(name, "n1", uptime_s=1.0))
    assert harness.ask(REVOKE_BEN).body.old_agents == ("pi-1",)
    sent = [effect for effect in harness.effects if isinstance(getattr(effect, "message", 0), Desired)]
    assert [effect.node for effect in sent if effect.message.revoked_operators] == ["pi-2"]


def test_only_a_list_that_the_coordinator_has_signed_restores_a_lost_journal(harness):
    genuine = sign_revoked(harness.credentials.keys, {"ben": "ada"})
    forged = [
        replace(genuine, revoked_by={"cy": "ada"}),
        sign_revoked(keyring(harness.authority, "pi-1", "node"), {"cy": "ada"}),
    ]
    for revoked in (*forged, genuine):
        announce = Announce("pi-1", "n1", Profile(tier="edge", site="home"), revoked_operators=revoked)
        harness.core.on_announce(harness.now, announce)
    harness.take_messages()
    harness.restart()
    assert {name: each.revoked_by for name, each in operators(harness).items()} == {"ada": "", "ben": "ada", "cy": ""}
