"""Messages with rows between hosts: either end alone keeps them from moving, whatever the other and the table say."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.runtime.delivery import consent_gate
from fog_common.runtime.delivery.consent_gate import RowGate
from fog_common.runtime.machine import Cast, Command, Send
from fog_common.wire.control.slots import Slots
from fog_common.wire.data.consent import Circle, RowPolicy, RowTerms, Sharer, row_refusal
from fog_common.wire.topics import Route
from support.puppets import Asker, Passed, Puppets, Rows, gone, peer

ROOT, LEAF = peer("root", "n"), peer("leaf-0", "m")
NOBODY = Circle()
SEND, CAST = Send("leaf-0", Rows("a secret row")), Cast("leaf", Rows("a secret row"))


def sent(command: Command, sender: RowPolicy = RowPolicy(), receiver: RowPolicy = RowPolicy(), sharing: Any = True, **table: Any) -> Puppets:
    """Both hosts after the root, on n, has sent rows to m."""
    gates = {"n": RowGate("n", sharing, sender), "m": RowGate("m", True, receiver)}
    puppets = Puppets({"root": {"Started": [command]}, "leaf-0": {}}, ROOT, LEAF, gates=gates)
    puppets.place(**table)
    return puppets


@pytest.mark.parametrize("command", [SEND, CAST])
def test_rows_arrive_with_the_consent_of_all(command: Command):
    everybody = RowPolicy(Circle(nodes=("m",)), Circle(sites=("s",)))
    assert sent(command, everybody, everybody, terms={"m": everybody.with_right(True)}).heard("leaf-0") == ["Started", "word a secret row"]


@pytest.mark.parametrize("command", [SEND, CAST])
@pytest.mark.parametrize(
    "refusing",
    [
        {"sharing": False},
        {"sender": RowPolicy(rows_to=NOBODY)},
        {"sender": RowPolicy(rows_to=NOBODY), "terms": {"n": RowTerms(Circle(nodes=("m",)))}},
        {"terms": {"m": RowTerms(rows_from=NOBODY)}},
        {"terms": {"m": RowTerms(sees=False)}},
    ],
    ids=["job", "sender", "sender against the table", "receiver", "right"],
)
def test_the_senders_host_keeps_rows_that_one_of_them_refuses(command: Command, refusing: dict[str, Any]):
    puppets = sent(command, **refusing)
    assert puppets.heard("leaf-0") == ["Started"]
    assert puppets.hosts["n"].counters["withheld_rows_total"] == 1
    assert "rejected_no_consent_total" not in puppets.hosts["m"].counters


def test_the_receivers_host_drops_rows_that_its_node_refuses_although_the_table_does_not_say_so():
    puppets = sent(SEND, receiver=RowPolicy(rows_from=NOBODY))
    assert puppets.heard("leaf-0") == ["Started"]
    assert puppets.hosts["m"].counters["rejected_no_consent_total"] == 1
    assert not puppets.hosts["n"].mail.under_way("root")


def test_rows_that_a_task_sends_while_it_counts_as_gone_arrive_when_it_is_back():
    near = peer("near", "n")
    puppets = Puppets({"root": {"Left near": [SEND]}, "leaf-0": {}, "near": {}}, ROOT, LEAF, near, gates={name: RowGate(name, True) for name in "nm"})
    puppets.place()
    puppets.place(gone(ROOT), LEAF, gone(near))
    assert puppets.heard("leaf-0") == ["Started", "Left root", "Left near"]
    puppets.place(ROOT, LEAF, near)
    assert puppets.heard("leaf-0")[-1] == "word a secret row"


def test_a_cast_of_rows_is_not_published_to_all():
    puppets = Puppets({"root": {"Started": [CAST]}, "leaf-0": {}}, ROOT, LEAF, gates={"n": RowGate("n", True)})
    puppets.carried = []
    puppets.place()
    routes: list[Route] = [route for route, payload in puppets.carried if b"a secret row" in payload]
    assert routes and all(route.target == "m" for route in routes)


def test_no_rows_go_to_one_who_has_no_task():
    asker = Asker("gate")
    orders: dict[str, dict[str, list[Command]]] = {"root": {"word hello": [Send("gate", Rows("a secret row"))]}, "leaf-0": {}}
    puppets = Puppets(orders, ROOT, LEAF, gates={"n": RowGate("n", True)})
    puppets.askers = {"gate": asker}
    puppets.place(ingress={"gate": ("root",)})
    asker.ask(0.0, "root", "hello", "n")
    puppets.settle()
    assert "word hello" in puppets.heard("root") and asker.heard == []
    assert puppets.hosts["n"].counters["withheld_rows_total"] == 1


OWNERS = (replace(LEAF, slot=0), replace(peer("leaf-1", "o"), slot=1))
PASSED = Send("leaf-0", Passed(Slots.of(0, 1), "a secret row"))
ONLY_N = RowTerms(rows_to=Circle(nodes=("n",)))
"""Of an owner that gives its rows to the root alone."""


def passing(gates: Mapping[str, RowGate] = {}) -> Puppets:
    """The root, on n, passes rows of m and o to m as soon as it has a table."""
    gates = {**{name: RowGate(name, True) for name in "nmo"}, **gates}
    return Puppets({"root": {"Started": [PASSED]}, "leaf-0": {}, "leaf-1": {}}, ROOT, *OWNERS, nodes=("n", "m", "o"), gates=gates)


class Open(RowGate):
    """Of a node that asks nobody."""

    def refusal(self, *asked: Any) -> str | None:
        return None


def test_rows_that_are_passed_on_need_the_consent_of_their_owners_to_the_receiver():
    puppets = passing()
    puppets.place()
    assert puppets.heard("leaf-0") == ["Started", "word a secret row"]
    puppets = passing()
    puppets.place(terms={"o": ONLY_N})
    assert puppets.heard("leaf-0") == ["Started"] and puppets.hosts["n"].counters["withheld_rows_total"] == 1
    puppets = passing({"n": Open()})
    puppets.place(terms={"o": ONLY_N})
    assert puppets.heard("leaf-0") == ["Started"] and puppets.hosts["m"].counters["rejected_no_consent_total"] == 1


def test_rows_on_their_way_stay_if_an_owner_withdraws_its_consent():
    puppets = passing()
    puppets.place(only=("n",))
    puppets.place(terms={"o": ONLY_N}, only=("m", "o"))
    assert "withheld_rows_total" not in puppets.hosts["n"].counters
    puppets.place(terms={"o": ONLY_N})
    assert puppets.heard("leaf-0") == ["Started"] and puppets.hosts["n"].counters["withheld_rows_total"] == 1


def test_nodes_on_the_same_terms_are_looked_at_once(monkeypatch: pytest.MonkeyPatch):
    asked = []

    def refusal(*pair: Any) -> str | None:
        asked.append(pair)
        return row_refusal(*pair)

    monkeypatch.setattr(consent_gate, "row_refusal", refusal)
    terms = {1: RowTerms(rows_to=Circle(sites=("s1",))), 2: RowTerms(rows_from=Circle(nodes=("n0",))), 3: RowTerms(sees=False)}
    sharers = {slot: Sharer(f"n{slot}", f"s{slot % 2}", terms.get(slot % 5, RowTerms())) for slot in range(60)}
    for sharing in (True, "site", ("n0", "n7")):
        may_move = consent_gate.MayMove(sharing, sharers)
        pairs = {(owner, receiver): may_move(owner, receiver) for owner in sharers for receiver in sharers}
        assert pairs == {(owner, receiver): not row_refusal(sharing, sharers[owner], sharers[receiver]) for owner, receiver in pairs}
    assert len(asked) < 600 < len(pairs)
