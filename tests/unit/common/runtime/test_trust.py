"""What other nodes may bring about in a host: nothing that the table does not give them, and no error of theirs ends more than their message."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.runtime.host import state as host_state
from fog_common.runtime.host.inbound import MAX_FAULTS_PER_NODE
from fog_common.runtime.host.state import NOTICE_INTERVAL_CHECKPOINTS
from fog_common.runtime.host.task import MAX_REPLAY_MESSAGE_BYTES, ReplayLog
from fog_common.runtime.machine import Command, Delivered, Event, Handle, RunOp, SaveCheckpoint, Send
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob, Placement
from support.few import example_count
from support.scripted_hosts import ExternalSender, ScriptedHosts, ScriptedMachine, TextMessage, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf-0", "m"), peer("near", "n")
FAR = 1 << 40


def fleet(
    *askers: ExternalSender, root: dict[str, Any] | None = None, leaf: dict[str, Any] | None = None, **placement: Any
) -> ScriptedHosts:
    puppets = ScriptedHosts({"root": root or {}, "leaf-0": leaf or {}, "near": {}}, ROOT, LEAF, NEAR)
    puppets.external_senders = {asker.name: asker for asker in askers}
    puppets.publish_placement(places={asker.name: ("out", "cloud") for asker in askers}, **placement)
    return puppets


def said(puppets: ScriptedHosts, asker: ExternalSender, to: str, text: str, node: str, sender: str = "") -> None:
    asker.send(puppets.now, to, text, node, sender)
    puppets.settle()


def test_who_is_not_the_root_frees_no_spool_and_stops_nothing_however_new_its_view():
    """One offer of a stranger used to stop a job: all messages up to its label were thought to be saved."""
    for view in (1, FAR):
        stranger = ExternalSender("mallory", view=view, root_saved=FAR)
        puppets = fleet(
            stranger,
            leaf={"word go": [Send("root", TextMessage("update"), keep=3)]},
            root={"Started": [Send("leaf-0", TextMessage("go"))]},
        )
        said(puppets, stranger, "leaf-0", "hello", "m")
        said(puppets, stranger, "root", "hello", "n")
        assert [host.root_safe_label for host in puppets.hosts.values()] == [-1, -1]
        puppets.publish_placement()
        assert puppets.received_by("root").count("word update") == 1
        assert len(puppets.hosts["m"]._host_state.tasks["leaf-0"].spool.recent) == 1


def test_the_word_of_the_roots_node_counts_and_that_of_another_member_does_not():
    for name, believed in (("n", 7), ("k", -1)):
        member = ExternalSender(name, view=1, root_saved=7, rollbacks=1)
        puppets = ScriptedHosts({"root": {}, "leaf-0": {}, "leaf-1": {}}, ROOT, LEAF, peer("leaf-1", "k"), nodes=("m",))
        puppets.external_senders = {name: member}
        puppets.publish_placement()
        said(puppets, member, "leaf-0", "hello", "m", {"n": "root", "k": "leaf-1"}[name])
        assert puppets.received_by("leaf-0") == ["Started", "word hello"]
        assert puppets.hosts["m"].root_safe_label == believed
        assert puppets.hosts["m"]._host_state.rollbacks == (believed == 7)


def test_a_node_that_has_no_other_letters_is_told_of_the_roots_saves():
    orders = {
        "root": {
            "Started": [SaveCheckpoint(0)],
            **{f"Ran {label}": [SaveCheckpoint(label)] for label in range(1, NOTICE_INTERVAL_CHECKPOINTS + 2)},
        },
        "leaf-0": {},
    }
    puppets = ScriptedHosts(orders, ROOT, LEAF)
    for label in range(1, NOTICE_INTERVAL_CHECKPOINTS + 2):
        orders["root"]["Started" if label == 1 else f"Ran {label - 1}"] = [
            SaveCheckpoint(label),
            RunOp("op", {}, (label,)),
        ]
    puppets.publish_placement()
    for _ in range(NOTICE_INTERVAL_CHECKPOINTS):
        puppets.finish_writes()
        puppets.finish_op()
    puppets.finish_writes()
    assert puppets.hosts["n"].root_safe_label > NOTICE_INTERVAL_CHECKPOINTS - 1
    assert puppets.hosts["m"].root_safe_label >= NOTICE_INTERVAL_CHECKPOINTS - 1


def test_letters_of_a_newer_view_have_room_by_node_and_are_offered_again():
    loud, quiet = ExternalSender("loud", view=FAR), ExternalSender("quiet", view=2)
    puppets = fleet(loud, quiet)
    for number in range(host_state.MAX_PARKED_PER_NODE + 20):
        loud.send(puppets.now, "leaf-0", f"{number}", "m")
    puppets.settle()
    said(puppets, quiet, "leaf-0", "hello", "m")
    host = puppets.hosts["m"]
    waiting = [message.node for message in host._host_state.parked]
    assert (waiting.count("loud"), waiting.count("quiet")) == (host_state.MAX_PARKED_PER_NODE, 1)
    assert host.counters["postponed_letters_total"] == 20
    puppets.publish_placement(*puppets.peers, ingress={"quiet": ("leaf",)}, places={"quiet": ("out", "cloud")})
    assert puppets.received_by("leaf-0") == ["Started", "word hello"]


def test_a_message_that_names_a_value_of_the_receiver_is_refused():
    member = ExternalSender("k", view=1)
    puppets = ScriptedHosts({"root": {}, "leaf-0": {}, "leaf-1": {}}, ROOT, LEAF, peer("leaf-1", "k"), nodes=("n",))
    puppets.external_senders = {"k": member}
    puppets.publish_placement()
    member.send(puppets.now, "root", "take", "n", "leaf-1", Handle("h1"))
    puppets.settle()
    assert (puppets.received_by("root"), member.refused) == (["Started"], ["malformed"])


class Fragile(ScriptedMachine):
    """Changes its state, and then raises an error if the event's name has `bad` in it."""

    count: int = 0

    def step(self, event: Event, now: float) -> list[Command]:
        self.count += 1
        commands = super().step(event, now)
        if "bad" in self.received[-1]:
            raise KeyError("no such round")
        return commands


def fragile(**orders: dict[str, list[Command]]) -> ScriptedHosts:
    puppets = ScriptedHosts(
        {"root": {}, "leaf-0": {}, **{name.replace("_", "-"): each for name, each in orders.items()}},
        ROOT,
        LEAF,
        machine_type=Fragile,
    )
    puppets.records_errors = True
    puppets.publish_placement()
    return puppets


def test_a_message_that_raises_an_error_leaves_no_trace_in_the_task_and_its_node_is_not_heard_for_ever():
    words = ["one", *(f"bad {number}" for number in range(MAX_FAULTS_PER_NODE)), "two"]
    puppets = fragile(
        leaf_0={
            "Started": [Send("root", TextMessage(word)) for word in words[:-1]],
            "Joined near": [Send("root", TextMessage("two"))],
        }
    )
    root = puppets.machine_of("root")
    assert isinstance(root, Fragile)
    assert (root.received, root.count) == (["Started", "word one"], 2)
    puppets.publish_placement(ROOT, LEAF, NEAR)
    assert "word two" not in puppets.received_by("root")
    (problem,) = puppets.hosts["n"].problems
    assert (
        problem
        == f"root dropped {MAX_FAULTS_PER_NODE} messages of leaf-0 on m, the last one because of KeyError: 'no such round'"
    )


def test_the_result_of_an_op_that_raises_an_error_counts_as_a_failed_op():
    puppets = fragile(root={"Started": [RunOp("op", {}, ("bad result",))], "Failed bad result": []})
    assert puppets.computes
    puppets.finish_op()
    assert puppets.results, "the failure raises an error too: the job ends and says so"
    (state,) = puppets.hosts["n"].task_states(0.0)
    assert state.finished and state.reason == "root cannot continue: KeyError: 'no such round'"


def test_a_refused_copy_stops_no_job():
    puppets = fleet(root={"Started": [SaveCheckpoint(1), Send("leaf-0", TextMessage("saved"))]}, buddies={"root": "m"})
    assert puppets.finish_writes("n") == ["n root 1"] and puppets.hosts["n"].root_safe_label == -1
    (node, persist), puppets.persists = puppets.persists[0], []
    puppets.hosts[node].on_unwritable(0.0, persist.record, persist.replica, "no such blob")
    puppets.settle()
    assert puppets.hosts["n"].root_safe_label == 1
    assert puppets.hosts["n"].problems == ("m holds no replicas of root's checkpoints: malformed",)


@pytest.mark.thorough
@settings(max_examples=example_count(60))
@given(data=st.data(), loses=st.booleans())
def test_tables_in_any_order_and_letters_lost_doubled_or_late_lose_no_update(data: st.DataObject, loses: bool) -> None:
    """The root moves to another node and back while leaves send what is to be kept. Unless frames are lost, all comes while time stands still."""
    leaves = [peer(f"leaf-{number}", node) for number, node in enumerate("abc")]
    orders: dict[str, dict[str, list[Command]]] = {
        leaf.task: {
            "Started": [Send("root", TextMessage(f"first of {leaf.task}"), keep=1)],
            "Joined root": [Send("root", TextMessage(f"next of {leaf.task}"), keep=2)],
        }
        for leaf in leaves
    }
    puppets = ScriptedHosts({"root": {}, **orders}, ROOT, *leaves, nodes=("n", "m", "a", "b", "c"))
    tables = [
        Placement("j", view, "root", (peer("root", node, 1, view), *leaves))
        for view, node in ((1, "n"), (2, "m"), (3, "n"))
    ]
    untold = {node: list(tables) for node in puppets.hosts}
    stranger = ExternalSender("mallory", view=FAR, root_saved=FAR)
    for node in puppets.hosts:
        stranger.send(0.0, "root" if node in "nm" else "leaf", "hello", node)
    puppets.frames_in_flight = frames = [(topics.parse(topic), payload) for topic, payload in stranger.take(0.0)]
    while any(untold.values()) or frames:
        nodes = [node for node, left in untold.items() if left]
        if nodes and (not frames or data.draw(st.booleans())):
            node = data.draw(st.sampled_from(nodes))
            puppets.hosts[node].on_placement(0.0, DesiredJob("j", {}, untold[node].pop(0)))
        else:
            route, payload = frames.pop(data.draw(st.integers(0, min(8, len(frames) - 1))))
            for _ in range(data.draw(st.integers(0 if loses else 1, 2))):
                if route.target in puppets.hosts:
                    puppets.hosts[route.target].on_frame(0.0, route, payload)
        puppets.settle()
    puppets.frames_in_flight = None
    for _ in range(10 if loses else 0):
        puppets.advance(10.0)
    assert {f"word {which} of {leaf.task}" for which in ("first", "next") for leaf in leaves} <= set(
        puppets.received_by("root")
    )
    assert all(host.root_safe_label == -1 for host in puppets.hosts.values())


def test_long_messages_do_not_stay_in_memory_for_the_way_back():
    machine = ScriptedMachine(task="root")
    ScriptedMachine.scripts, past = {"root": {}}, ReplayLog(machine)
    for number in range(20):
        event = Delivered("leaf-0", TextMessage(f"{number}" + "x" * (MAX_REPLAY_MESSAGE_BYTES // 4)))
        machine.step(event, 0.0)
        machine.received = ["short"]
        past.record_step(machine, event, 0.0)
        assert len(past._events) <= 4
    assert past.rebuild_machine().received[0] == "short"
