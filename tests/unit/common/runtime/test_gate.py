"""Consent for messages with data rows: either host alone can block them, whatever the other host and the table allow."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.runtime.delivery import consent_gate
from fog_common.runtime.delivery.consent_gate import RowConsentGate
from fog_common.runtime.machine import Broadcast, Command, Send
from fog_common.wire.control.slots import Slots
from fog_common.wire.data.consent import NodeAllowList, RowPolicy, RowTerms, SharingNode, row_refusal
from fog_common.wire.topics import Route
from support.scripted_hosts import ExternalSender, ForwardedRows, RowsMessage, ScriptedHosts, gone_peer, peer

ROOT, LEAF = peer("root", "n"), peer("leaf-0", "m")
NOBODY = NodeAllowList()
SEND, BROADCAST = Send("leaf-0", RowsMessage("a secret row")), Broadcast("leaf", RowsMessage("a secret row"))


def sent(
    command: Command,
    sender: RowPolicy = RowPolicy(),
    receiver: RowPolicy = RowPolicy(),
    sharing: Any = True,
    **table: Any,
) -> ScriptedHosts:
    """Both hosts after the root, on n, has sent rows to m."""
    gates = {"n": RowConsentGate("n", sharing, sender), "m": RowConsentGate("m", True, receiver)}
    net = ScriptedHosts({"root": {"Started": [command]}, "leaf-0": {}}, ROOT, LEAF, gates=gates)
    net.publish_placement(**table)
    return net


@pytest.mark.parametrize("command", [SEND, BROADCAST])
def test_rows_arrive_with_the_consent_of_all(command: Command):
    everybody = RowPolicy(NodeAllowList(nodes=("m",)), NodeAllowList(sites=("s",)))
    assert sent(command, everybody, everybody, terms={"m": everybody.to_sharing_terms(True)}).received_by("leaf-0") == [
        "Started",
        "word a secret row",
    ]


@pytest.mark.parametrize("command", [SEND, BROADCAST])
@pytest.mark.parametrize(
    "refusing",
    [
        {"sharing": False},
        {"sender": RowPolicy(rows_to=NOBODY)},
        {"sender": RowPolicy(rows_to=NOBODY), "terms": {"n": RowTerms(NodeAllowList(nodes=("m",)))}},
        {"terms": {"m": RowTerms(rows_from=NOBODY)}},
        {"terms": {"m": RowTerms(sees=False)}},
    ],
    ids=["job", "sender", "sender against the table", "receiver", "right"],
)
def test_the_sender_withholds_rows_if_any_party_refuses(command: Command, refusing: dict[str, Any]):
    net = sent(command, **refusing)
    assert net.received_by("leaf-0") == ["Started"]
    assert net.hosts["n"].counters["withheld_rows_total"] == 1
    assert "rejected_no_consent_total" not in net.hosts["m"].counters


def test_the_receiver_drops_rows_that_its_policy_refuses_even_if_the_table_allows():
    net = sent(SEND, receiver=RowPolicy(rows_from=NOBODY))
    assert net.received_by("leaf-0") == ["Started"]
    assert net.hosts["m"].counters["rejected_no_consent_total"] == 1
    assert not net.hosts["n"].outbox.has_in_flight("root")


def test_rows_that_a_task_sends_while_it_counts_as_gone_arrive_when_it_is_back():
    near = peer("near", "n")
    net = ScriptedHosts(
        {"root": {"Left near": [SEND]}, "leaf-0": {}, "near": {}},
        ROOT,
        LEAF,
        near,
        gates={name: RowConsentGate(name, True) for name in "nm"},
    )
    net.publish_placement()
    net.publish_placement(gone_peer(ROOT), LEAF, gone_peer(near))
    assert net.received_by("leaf-0") == ["Started", "Left root", "Left near"]
    net.publish_placement(ROOT, LEAF, near)
    assert net.received_by("leaf-0")[-1] == "word a secret row"


def test_a_broadcast_of_rows_is_not_published_to_all():
    net = ScriptedHosts(
        {"root": {"Started": [BROADCAST]}, "leaf-0": {}}, ROOT, LEAF, gates={"n": RowConsentGate("n", True)}
    )
    net.frames_in_flight = []
    net.publish_placement()
    routes: list[Route] = [route for route, payload in net.frames_in_flight if b"a secret row" in payload]
    assert routes and all(route.target == "m" for route in routes)


def test_no_rows_are_sent_to_a_peer_without_a_task():
    client = ExternalSender("gate")
    orders: dict[str, dict[str, list[Command]]] = {
        "root": {"word hello": [Send("gate", RowsMessage("a secret row"))]},
        "leaf-0": {},
    }
    net = ScriptedHosts(orders, ROOT, LEAF, gates={"n": RowConsentGate("n", True)})
    net.external_senders = {"gate": client}
    net.publish_placement(ingress={"gate": ("root",)})
    client.send(0.0, "root", "hello", "n")
    net.settle()
    assert "word hello" in net.received_by("root") and client.received == []
    assert net.hosts["n"].counters["withheld_rows_total"] == 1


OWNERS = (replace(LEAF, slot=0), replace(peer("leaf-1", "o"), slot=1))
PASSED = Send("leaf-0", ForwardedRows(Slots.of(0, 1), "a secret row"))
ONLY_N = RowTerms(rows_to=NodeAllowList(nodes=("n",)))
"""Of an owner that gives its rows to the root alone."""


def passing(gates: Mapping[str, RowConsentGate] = {}) -> ScriptedHosts:
    """The root, on n, passes rows of m and o to m as soon as it has a table."""
    gates = {**{name: RowConsentGate(name, True) for name in "nmo"}, **gates}
    return ScriptedHosts(
        {"root": {"Started": [PASSED]}, "leaf-0": {}, "leaf-1": {}}, ROOT, *OWNERS, nodes=("n", "m", "o"), gates=gates
    )


class Open(RowConsentGate):
    """Of a node that asks nobody."""

    def refusal_reason(self, *asked: Any) -> str | None:
        return None


def test_rows_that_are_passed_on_need_the_consent_of_their_owners_to_the_receiver():
    net = passing()
    net.publish_placement()
    assert net.received_by("leaf-0") == ["Started", "word a secret row"]
    net = passing()
    net.publish_placement(terms={"o": ONLY_N})
    assert net.received_by("leaf-0") == ["Started"] and net.hosts["n"].counters["withheld_rows_total"] == 1
    net = passing({"n": Open()})
    net.publish_placement(terms={"o": ONLY_N})
    assert net.received_by("leaf-0") == ["Started"] and net.hosts["m"].counters["rejected_no_consent_total"] == 1


def test_rows_in_flight_are_withheld_when_an_owner_withdraws_consent():
    net = passing()
    net.publish_placement(only=("n",))
    net.publish_placement(terms={"o": ONLY_N}, only=("m", "o"))
    assert "withheld_rows_total" not in net.hosts["n"].counters
    net.publish_placement(terms={"o": ONLY_N})
    assert net.received_by("leaf-0") == ["Started"] and net.hosts["n"].counters["withheld_rows_total"] == 1


def test_consent_is_evaluated_once_for_nodes_with_the_same_terms(monkeypatch: pytest.MonkeyPatch):
    asked = []

    def refusal(*pair: Any) -> str | None:
        asked.append(pair)
        return row_refusal(*pair)

    monkeypatch.setattr(consent_gate, "row_refusal", refusal)
    terms = {
        1: RowTerms(rows_to=NodeAllowList(sites=("s1",))),
        2: RowTerms(rows_from=NodeAllowList(nodes=("n0",))),
        3: RowTerms(sees=False),
    }
    sharers = {slot: SharingNode(f"n{slot}", f"s{slot % 2}", terms.get(slot % 5, RowTerms())) for slot in range(60)}
    for sharing in (True, "site", ("n0", "n7")):
        may_move = consent_gate.RowPermissions(sharing, sharers)
        pairs = {(owner, receiver): may_move(owner, receiver) for owner in sharers for receiver in sharers}
        assert pairs == {
            (owner, receiver): not row_refusal(sharing, sharers[owner], sharers[receiver]) for owner, receiver in pairs
        }
    assert len(asked) < 600 < len(pairs)
