"""One-time keys and renewal at the coordinator."""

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


def test_a_line_gives_a_certificate_and_a_record_after_the_journal_has_them():
    office, key = EnrolmentHarness(nodes={}), generate_key()
    line = office.invite("pi-1", tier="fog", site="hall", token="same")
    assert office.invite("pi-1", tier="fog", site="hall", token="same") == line
    assert office.core.node_table.records.exclusion_reason("pi-1")
    answer = office.join(line, key)
    holder = office.operator.verify_certificate(answer.certificate)
    assert (holder.name, holder.kind, holder.public_key, holder.expires_at) == (
        "pi-1",
        "node",
        encode_public_key(key.public_key()),
        START_TIME + 365 * DAY,
    )
    assert line.key.is_valid_mac(answer.signed_bytes, answer.mac) and (answer.tier, answer.site, answer.insecure) == (
        "fog",
        "hall",
        False,
    )
    assert [type(effect) for effect in office.effects] == [JournalRecord, SendToNode]
    office.restart()
    assert office.core.node_table.records.get("pi-1") == NodeRecord("fog", "hall")
    assert [(entry.user, entry.verb) for entry in office.ask(ReadAudit()).body.entries] == [
        ("ada", "node.enroll"),
        ("pi-1", "node.join"),
    ]
    assert office.ask(ReadAudit()).body.entries[0].what.startswith("pi-1 tier=fog site=hall ")


@settings(max_examples=example_count(25))
@given(st.lists(st.sampled_from(["a", "b", "a stored", "b stored", "restart", "asked again"]), max_size=10))
def test_only_the_first_key_is_ever_answered(events: list[str]):
    office, keys, first = EnrolmentHarness(), {"a": generate_key(), "b": generate_key()}, ""
    line = office.invite("pi-1", token="same")
    for event in events:
        office.now += 1
        if event == "restart":
            office.restart()
        elif event == "asked again":
            assert office.invite("pi-1", token="same") == line
        elif event.endswith("stored"):
            answer = office.send(request_of(line, keys[event[0]], certificate_stored=True))
            assert answer is None or answer.refusal == "used"
        else:
            first = first or event
            answer = office.join(line, keys[event])
            assert (answer.refusal, bool(answer.certificate)) == ((None, True) if event == first else ("used", False))


def test_a_broker_that_knows_password_and_request_enrols_no_key_of_its_own():
    office, key, own = EnrolmentHarness(), generate_key(), generate_key()
    line = office.invite("pi-1")
    seen = request_of(line, key)
    by_password = replace(
        request_of(line, own),
        mac=OneTimeKey(bytes.fromhex(line.key.password)).compute_mac(request_of(line, own).signed_bytes),
    )
    unproven = request_of(line, own, public_key=seen.public_key)
    for forged in (
        replace(request_of(line, own), mac=seen.mac),
        by_password,
        replace(seen, certificate_stored=True),
        unproven,
    ):
        assert office.send(forged) == EnrolAnswer(forged.public_key, "altered")
    assert office.join(line, key).certificate


def test_only_an_admin_who_signs_gets_a_line_even_where_jobs_are_not_sealed():
    office = EnrolmentHarness(operators={"ada": "admin", "bob": "submit"})
    office.credentials = dataclasses.replace(office.credentials, insecure=True)
    office.restart()
    assert "are sent only to a fogctl with `identity:`" in office.ask(office.enrol_request("pi-1"), signed=False).error
    assert (
        "needs the role admin"
        in office.ask(office.enrol_request("pi-1"), keyring(office.authority, "bob", "operator")).error
    )
    assert office.join(office.invite("pi-1"), generate_key()).insecure


def test_neither_journal_nor_reply_holds_a_secret():
    office = EnrolmentHarness()
    line = office.invite("pi-1")
    everything = msgspec.msgpack.encode([office.effects, list(office.journal_rows.values())])
    assert b"pi-1" in everything and line.secret not in everything and line.key.password.encode() not in everything


def test_an_expired_or_withdrawn_line_is_refused_and_its_token_does_not_bring_it_back():
    office = EnrolmentHarness()
    expired, older, removed = (
        office.invite("pi-1", expires_s=60, token="first"),
        office.invite("pi-2"),
        office.invite("pi-3"),
    )
    newer = office.invite("pi-2")
    assert not office.ask(RemoveNode("pi-3")).error
    office.now += 60
    office.restart()
    assert [office.join(line, generate_key()).refusal for line in (expired, older, removed, newer)] == [
        "expired",
        "unknown",
        "unknown",
        None,
    ]
    office.now += TOKEN_RETENTION_S
    office.core.enrolments.sweep(office.now)
    assert office.invite("pi-1", token="first").secret != expired.secret


@pytest.mark.parametrize("name", ["ada", "bob", "coordinator", "cam-1"])
def test_the_name_of_another_kind_of_user_is_refused_and_no_node_gets_a_line(name: str):
    office = EnrolmentHarness(
        operators={"ada": "admin", "bob": "read"}, nodes={"cam-1": NodeRecord("thing", "home", device=True)}
    )
    assert "a node needs a name of its own" in office.ask(office.enrol_request("pi-1", name)).error
    assert "pi-1" not in office.core.enrolments


def test_a_coordinator_without_the_key_of_the_ca_says_so():
    office = EnrolmentHarness()
    line = office.invite("pi-1")
    office.credentials = dataclasses.replace(office.credentials, issuer=None)
    office.restart()
    assert "lacks `ca_key:`" in office.ask(office.enrol_request("pi-2")).error
    assert office.join(line, generate_key()).refusal == "unknown"


def test_a_second_key_needs_replace_keeps_the_record_and_ends_the_first():
    office = EnrolmentHarness(nodes={"pi-1": NodeRecord("fog", "home", ("head",))})
    old = office.join(office.invite("pi-1"), generate_key()).certificate
    office.announce("pi-1", old)
    assert "--replace" in office.ask(office.enrol_request("pi-1")).error
    line = office.invite("pi-1", replace=True)
    assert office.ask(ReadNode("pi-1")).body.certificate_ends_at
    new = office.join(line, generate_key()).certificate
    for _ in range(2):
        details = office.ask(ReadNode("pi-1")).body
        assert details.certificate_ends_at is None and "not to the key that was enrolled last" in details.note
        assert (details.tier, details.rights) == ("fog", ("head",))
        office.restart()
    office.announce("pi-1", new)
    assert office.ask(ReadNode("pi-1")).body.certificate_ends_at


def renewals(messages: list[Any]) -> list[bytes]:
    return [message.certificate for message in messages if isinstance(message, Renewal)]


def test_a_certificate_is_renewed_from_half_of_its_life_until_the_node_announces_the_new_one():
    office = EnrolmentHarness()
    old = office.join(office.invite("pi-1"), generate_key()).certificate
    office.now += 182 * DAY
    assert not renewals(office.announce("pi-1", old))
    office.now += DAY
    assert renewals(office.announce("pi-1", old)) and not renewals(office.announce("pi-1", old))
    office.now += MAX_RENEWAL_INTERVAL_S
    (new,) = renewals(office.announce("pi-1", old))
    before, after = map(office.operator.verify_certificate, (old, new))
    assert (after.name, after.public_key, after.expires_at) == (before.name, before.public_key, office.now + 365 * DAY)
    office.now += MAX_RENEWAL_INTERVAL_S
    assert not renewals(office.announce("pi-1", new))


def test_a_node_that_stays_away_is_warned_of_and_is_not_renewed_after_the_end():
    office = EnrolmentHarness()
    old = office.join(office.invite("pi-1"), generate_key()).certificate
    office.announce("pi-1", old)
    office.now += 355 * DAY
    assert "its certificate expires in 10.0 days" in office.ask(ReadNode("pi-1")).body.note
    office.now += 10 * DAY
    assert not renewals(office.announce("pi-1", old))
    assert (
        "has expired, and can no longer be renewed; `fogctl enroll pi-1 --replace`"
        in office.ask(ReadNode("pi-1")).body.note
    )


def test_a_revoked_name_gets_neither_a_line_nor_a_certificate():
    office = EnrolmentHarness()
    old = office.join(office.invite("pi-1"), generate_key()).certificate
    office.now += 200 * DAY
    line = office.invite("pi-1", replace=True)
    assert not office.ask(RevokeNode("pi-1")).error
    assert office.ask(ReadRevocationList()).body.nodes == ("pi-1",)
    assert office.join(line, generate_key()).refusal in ("barred", "unknown")
    assert "was revoked by ada" in office.ask(office.enrol_request("pi-1", replace=True)).error
    assert not renewals(office.announce("pi-1", old))


def test_a_node_that_was_removed_from_a_closed_fleet_is_not_renewed():
    office = EnrolmentHarness(nodes={})
    old = office.join(office.invite("pi-1"), generate_key()).certificate
    assert not office.ask(RemoveNode("pi-1")).error
    office.now += 200 * DAY
    assert not renewals(office.announce("pi-1", old))
