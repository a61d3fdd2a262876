"""Enrolment tokens and certificate renewal at the coordinator."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_common.identity.enrolment_token import OneTimeKey
from fog_common.identity.keys import encode_public_key, generate_key
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.requests import ReadAudit, ReadNode, ReadRevocationList, RemoveNode, RevokeNode
from fog_common.wire.security.enrolment import EnrolAnswer, Renewal
from fog_coordinator.fleet.enrolment import MAX_RENEWAL_INTERVAL_S, TOKEN_RETENTION_S
from fog_coordinator.state.effects import JournalRecord, SendToNode
from support.enrolling import START_TIME, EnrolmentHarness, request_of
from support.few import example_count
from support.identities import keyring

DAY = 86_400.0


def test_a_token_gives_a_certificate_and_a_record_once_the_journal_has_them():
    harness, key = EnrolmentHarness(nodes={}), generate_key()
    invitation = harness.invite("pi-1", tier="fog", site="hall", token="same")
    assert harness.invite("pi-1", tier="fog", site="hall", token="same") == invitation
    assert harness.core.node_table.records.exclusion_reason("pi-1")
    answer = harness.join(invitation, key)
    holder = harness.operator.verify_certificate(answer.certificate)
    assert (holder.name, holder.kind, holder.public_key, holder.expires_at) == (
        "pi-1",
        "node",
        encode_public_key(key.public_key()),
        START_TIME + 365 * DAY,
    )
    assert invitation.key.is_valid_mac(answer.signed_bytes, answer.mac) and (
        answer.tier,
        answer.site,
        answer.insecure,
    ) == (
        "fog",
        "hall",
        False,
    )
    assert [type(effect) for effect in harness.effects] == [JournalRecord, SendToNode]
    harness.restart()
    assert harness.core.node_table.records.get("pi-1") == NodeRecord("fog", "hall")
    assert [(entry.user, entry.verb) for entry in harness.ask(ReadAudit()).body.entries] == [
        ("ada", "node.enroll"),
        ("pi-1", "node.join"),
    ]
    assert harness.ask(ReadAudit()).body.entries[0].what.startswith("pi-1 tier=fog site=hall ")


@settings(max_examples=example_count(25))
@given(st.lists(st.sampled_from(["a", "b", "a stored", "b stored", "restart", "asked again"]), max_size=10))
def test_a_token_enrols_only_the_first_key_that_uses_it(events: list[str]):
    harness, keys, first = EnrolmentHarness(), {"a": generate_key(), "b": generate_key()}, ""
    invitation = harness.invite("pi-1", token="same")
    for event in events:
        harness.now += 1
        if event == "restart":
            harness.restart()
        elif event == "asked again":
            assert harness.invite("pi-1", token="same") == invitation
        elif event.endswith("stored"):
            answer = harness.send(request_of(invitation, keys[event[0]], certificate_stored=True))
            assert answer is None or answer.refusal == "used"
        else:
            first = first or event
            answer = harness.join(invitation, keys[event])
            assert (answer.refusal, bool(answer.certificate)) == ((None, True) if event == first else ("used", False))


def test_a_broker_that_knows_password_and_request_enrols_no_key_of_its_own():
    harness, key, brokers_key = EnrolmentHarness(), generate_key(), generate_key()
    invitation = harness.invite("pi-1")
    seen = request_of(invitation, key)
    by_password = replace(
        request_of(invitation, brokers_key),
        mac=OneTimeKey(bytes.fromhex(invitation.key.password)).compute_mac(
            request_of(invitation, brokers_key).signed_bytes
        ),
    )
    unproven = request_of(invitation, brokers_key, public_key=seen.public_key)
    for forged in (
        replace(request_of(invitation, brokers_key), mac=seen.mac),
        by_password,
        replace(seen, certificate_stored=True),
        unproven,
    ):
        assert harness.send(forged) == EnrolAnswer(forged.public_key, "altered")
    assert harness.join(invitation, key).certificate


def test_only_a_signing_admin_gets_a_token_even_in_an_insecure_fleet():
    harness = EnrolmentHarness(operators={"ada": "admin", "bob": "submit"})
    harness.credentials = dataclasses.replace(harness.credentials, insecure=True)
    harness.restart()
    assert (
        "are sent only to a fogctl with `identity:`" in harness.ask(harness.enrol_request("pi-1"), signed=False).error
    )
    assert (
        "needs the role admin"
        in harness.ask(harness.enrol_request("pi-1"), keyring(harness.authority, "bob", "operator")).error
    )
    assert harness.join(harness.invite("pi-1"), generate_key()).insecure


def test_neither_journal_nor_reply_holds_a_secret():
    harness = EnrolmentHarness()
    invitation = harness.invite("pi-1")
    everything = msgspec.msgpack.encode([harness.effects, list(harness.journal_rows.values())])
    assert (
        b"pi-1" in everything
        and invitation.secret not in everything
        and invitation.key.password.encode() not in everything
    )


def test_an_expired_or_withdrawn_token_is_refused_and_never_reissued():
    harness = EnrolmentHarness()
    expired, older, removed = (
        harness.invite("pi-1", expires_s=60, token="first"),
        harness.invite("pi-2"),
        harness.invite("pi-3"),
    )
    newer = harness.invite("pi-2")
    assert not harness.ask(RemoveNode("pi-3")).error
    harness.now += 60
    harness.restart()
    assert [harness.join(invitation, generate_key()).refusal for invitation in (expired, older, removed, newer)] == [
        "expired",
        "unknown",
        "unknown",
        None,
    ]
    harness.now += TOKEN_RETENTION_S
    harness.core.enrolments.sweep(harness.now)
    assert harness.invite("pi-1", token="first").secret != expired.secret


@pytest.mark.parametrize("name", ["ada", "bob", "coordinator", "cam-1"])
def test_a_name_of_another_kind_of_user_fails_the_whole_enrolment_request(name: str):
    harness = EnrolmentHarness(
        operators={"ada": "admin", "bob": "read"}, nodes={"cam-1": NodeRecord("thing", "home", device=True)}
    )
    assert "a node needs a name of its own" in harness.ask(harness.enrol_request("pi-1", name)).error
    assert "pi-1" not in harness.core.enrolments


def test_a_coordinator_without_the_ca_key_refuses_to_enrol_and_says_why():
    harness = EnrolmentHarness()
    invitation = harness.invite("pi-1")
    harness.credentials = dataclasses.replace(harness.credentials, issuer=None)
    harness.restart()
    assert "lacks `ca_key:`" in harness.ask(harness.enrol_request("pi-2")).error
    assert harness.join(invitation, generate_key()).refusal == "unknown"


def test_a_second_key_needs_replace_keeps_the_record_and_invalidates_the_first():
    harness = EnrolmentHarness(nodes={"pi-1": NodeRecord("fog", "home", ("head",))})
    old = harness.join(harness.invite("pi-1"), generate_key()).certificate
    harness.announce("pi-1", old)
    assert "--replace" in harness.ask(harness.enrol_request("pi-1")).error
    invitation = harness.invite("pi-1", replace=True)
    assert harness.ask(ReadNode("pi-1")).body.certificate_ends_at
    new = harness.join(invitation, generate_key()).certificate
    for _ in range(2):
        details = harness.ask(ReadNode("pi-1")).body
        assert details.certificate_ends_at is None and "not to the key that was enrolled last" in details.note
        assert (details.tier, details.rights) == ("fog", ("head",))
        harness.restart()
    harness.announce("pi-1", new)
    assert harness.ask(ReadNode("pi-1")).body.certificate_ends_at


def renewals(messages: list[Any]) -> list[bytes]:
    return [message.certificate for message in messages if isinstance(message, Renewal)]


def test_a_certificate_is_renewed_from_half_life_until_the_node_announces_it():
    harness = EnrolmentHarness()
    old = harness.join(harness.invite("pi-1"), generate_key()).certificate
    harness.now += 182 * DAY
    assert not renewals(harness.announce("pi-1", old))
    harness.now += DAY
    assert renewals(harness.announce("pi-1", old)) and not renewals(harness.announce("pi-1", old))
    harness.now += MAX_RENEWAL_INTERVAL_S
    (new,) = renewals(harness.announce("pi-1", old))
    before, after = map(harness.operator.verify_certificate, (old, new))
    assert (after.name, after.public_key, after.expires_at) == (before.name, before.public_key, harness.now + 365 * DAY)
    harness.now += MAX_RENEWAL_INTERVAL_S
    assert not renewals(harness.announce("pi-1", new))


def test_an_expiring_certificate_is_warned_of_and_an_expired_one_is_not_renewed():
    harness = EnrolmentHarness()
    old = harness.join(harness.invite("pi-1"), generate_key()).certificate
    harness.announce("pi-1", old)
    harness.now += 355 * DAY
    assert "its certificate expires in 10.0 days" in harness.ask(ReadNode("pi-1")).body.note
    harness.now += 10 * DAY
    assert not renewals(harness.announce("pi-1", old))
    assert (
        "has expired, and can no longer be renewed; `fogctl enroll pi-1 --replace`"
        in harness.ask(ReadNode("pi-1")).body.note
    )


def test_a_revoked_name_gets_neither_a_token_nor_a_certificate():
    harness = EnrolmentHarness()
    old = harness.join(harness.invite("pi-1"), generate_key()).certificate
    harness.now += 200 * DAY
    invitation = harness.invite("pi-1", replace=True)
    assert not harness.ask(RevokeNode("pi-1")).error
    assert harness.ask(ReadRevocationList()).body.nodes == ("pi-1",)
    assert harness.join(invitation, generate_key()).refusal in ("barred", "unknown")
    assert "was revoked by ada" in harness.ask(harness.enrol_request("pi-1", replace=True)).error
    assert not renewals(harness.announce("pi-1", old))


def test_a_node_that_was_removed_from_a_closed_fleet_is_not_renewed():
    harness = EnrolmentHarness(nodes={})
    old = harness.join(harness.invite("pi-1"), generate_key()).certificate
    assert not harness.ask(RemoveNode("pi-1")).error
    harness.now += 200 * DAY
    assert not renewals(harness.announce("pi-1", old))
