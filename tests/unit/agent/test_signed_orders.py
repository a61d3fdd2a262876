"""A node with a certificate carries out only the orders about recordings that the coordinator has just signed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from fog_agent.daemon.recording import signed_orders
from fog_agent.daemon.recording.signed_orders import CHALLENGE_LIFETIME_S, OrderCheck
from fog_common.identity.keyring import Keyring
from fog_common.wire.data.recordings import RecordingOrder, RecordingQuery
from fog_coordinator.telemetry.recording_relay import signed_query
from foglearn.fleet.identities import Identities
from support.recording_node import RecordingNode

START = RecordingQuery("ada", RecordingOrder("first", "start", "day", "pump", duration_s=60.0))


@pytest.fixture
def identities(tmp_path, monkeypatch):
    monkeypatch.setattr(signed_orders, "call_in_child", lambda function, *arguments: function(*arguments))
    return Identities(tmp_path / "keys", "main")


def start_node(identities):
    return RecordingNode(identities.folder.parent, identity=msgspec.to_builtins(identities.issue("pi-1", "node")))


def sign(identities, node, query=START, kind="coordinator", recipient="pi-1"):
    keys = Keyring.read(identities.issue("coordinator", kind))
    return signed_query(query, recipient, node.manager.answer(query).challenge, keys)


def test_only_listing_needs_no_signature(identities):
    node = start_node(identities)
    query = sign(identities, node)
    assert "takes only signed orders" in node.manager.answer(START).refusal
    assert not node.setups
    assert node.manager.answer(query) == node.manager.answer(query)
    assert all(node.order(action, "day", is_admin=True).challenge for action in ("stop", "delete"))
    assert [recording.state for recording in node.states("day")] == ["recording"]


def test_an_altered_order_and_one_of_another_signer_or_for_another_node_are_refused(identities, tmp_path):
    node = start_node(identities)
    for make in (
        lambda: replace(sign(identities, node), user="ben"),
        lambda: replace(sign(identities, node), is_admin=True),
        lambda: replace(sign(identities, node), order=replace(START.order, source="fan")),
        lambda: replace(sign(identities, node), certificate=b""),
        lambda: sign(identities, node, recipient="pi-2"),
        lambda: sign(identities, node, kind="broker"),
        lambda: sign(Identities(tmp_path / "other", "main"), node),
    ):
        assert "not signed by this fleet's coordinator" in node.manager.answer(make()).refusal
    assert not node.setups


def test_a_signature_works_once_briefly_and_not_after_a_restart(identities):
    keys, identity = Keyring.read(identities.issue("coordinator", "coordinator")), identities.issue("pi-1", "node")
    check = OrderCheck("pi-1", identity)
    query = signed_query(START, "pi-1", check.challenge(START, 0.0), keys)
    assert OrderCheck("pi-1", identity).challenge(query, 1.0)
    assert check.challenge(query, 1.0) is None
    assert (second := check.challenge(query, 2.0))
    assert check.challenge(signed_query(START, "pi-1", second, keys), 2.0 + CHALLENGE_LIFETIME_S)


def test_an_order_that_cannot_be_checked_is_refused(tmp_path):
    identities = Identities(tmp_path / "keys", "main")
    node = start_node(identities)
    Path(node.config.identity.key).unlink()
    assert "cannot be checked" in node.manager.answer(sign(identities, node)).refusal


def test_the_manager_imports_no_cryptography():
    program = "import sys, fog_agent.daemon.recording.manager; sys.exit('cryptography' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
