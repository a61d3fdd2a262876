"""A host trusts other nodes only as far as the table allows, and an error in their message affects only that message."""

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
    *clients: ExternalSender, root: dict[str, Any] | None = None, leaf: dict[str, Any] | None = None, **placement: Any
) -> ScriptedHosts:
    net = ScriptedHosts({"root": root or {}, "leaf-0": leaf or {}, "near": {}}, ROOT, LEAF, NEAR)
    net.external_senders = {client.name: client for client in clients}
    net.publish_placement(places={client.name: ("out", "cloud") for client in clients}, **placement)
    return net


def send_from(net: ScriptedHosts, client: ExternalSender, to: str, text: str, node: str, sender: str = "") -> None:
    client.send(net.now, to, text, node, sender)
    net.settle()


def test_a_stranger_cannot_free_a_spool_or_stop_a_job_however_new_its_view():
    """If a stranger's label were believed, all messages up to it would count as checkpointed and the job would stop."""
    for view in (1, FAR):
        stranger = ExternalSender("mallory", view=view, root_saved=FAR)
        net = fleet(
            stranger,
            leaf={"word go": [Send("root", TextMessage("update"), keep=3)]},
            root={"Started": [Send("leaf-0", TextMessage("go"))]},
        )
        send_from(net, stranger, "leaf-0", "hello", "m")
        send_from(net, stranger, "root", "hello", "n")
        assert [host.root_safe_label for host in net.hosts.values()] == [-1, -1]
        net.publish_placement()
        assert net.received_by("root").count("word update") == 1
        assert len(net.hosts["m"]._host_state.tasks["leaf-0"].spool.recent) == 1


def test_only_the_roots_node_can_raise_the_safe_label():
    for name, believed in (("n", 7), ("k", -1)):
        member = ExternalSender(name, view=1, root_saved=7, rollbacks=1)
        net = ScriptedHosts({"root": {}, "leaf-0": {}, "leaf-1": {}}, ROOT, LEAF, peer("leaf-1", "k"), nodes=("m",))
        net.external_senders = {name: member}
        net.publish_placement()
        send_from(net, member, "leaf-0", "hello", "m", {"n": "root", "k": "leaf-1"}[name])
        assert net.received_by("leaf-0") == ["Started", "word hello"]
        assert net.hosts["m"].root_safe_label == believed
        assert net.hosts["m"]._host_state.rollbacks == (believed == 7)


def test_a_node_without_other_traffic_is_notified_of_the_roots_checkpoints():
    orders = {
        "root": {
            "Started": [SaveCheckpoint(0)],
            **{f"OpCompleted {label}": [SaveCheckpoint(label)] for label in range(1, NOTICE_INTERVAL_CHECKPOINTS + 2)},
        },
        "leaf-0": {},
    }
    net = ScriptedHosts(orders, ROOT, LEAF)
    for label in range(1, NOTICE_INTERVAL_CHECKPOINTS + 2):
        orders["root"]["Started" if label == 1 else f"OpCompleted {label - 1}"] = [
            SaveCheckpoint(label),
            RunOp("op", {}, (label,)),
        ]
    net.publish_placement()
    for _ in range(NOTICE_INTERVAL_CHECKPOINTS):
        net.finish_writes()
        net.finish_op()
    net.finish_writes()
    assert net.hosts["n"].root_safe_label > NOTICE_INTERVAL_CHECKPOINTS - 1
    assert net.hosts["m"].root_safe_label >= NOTICE_INTERVAL_CHECKPOINTS - 1


def test_messages_of_a_newer_view_are_parked_up_to_a_limit_per_node():
    loud, quiet = ExternalSender("loud", view=FAR), ExternalSender("quiet", view=2)
    net = fleet(loud, quiet)
    for number in range(host_state.MAX_PARKED_PER_NODE + 20):
        loud.send(net.now, "leaf-0", f"{number}", "m")
    net.settle()
    send_from(net, quiet, "leaf-0", "hello", "m")
    host = net.hosts["m"]
    waiting = [message.node for message in host._host_state.parked]
    assert (waiting.count("loud"), waiting.count("quiet")) == (host_state.MAX_PARKED_PER_NODE, 1)
    assert host.counters["postponed_letters_total"] == 20
    net.publish_placement(*net.peers, ingress={"quiet": ("leaf",)}, places={"quiet": ("out", "cloud")})
    assert net.received_by("leaf-0") == ["Started", "word hello"]


def test_a_message_that_names_a_value_of_the_receiver_is_refused():
    member = ExternalSender("k", view=1)
    net = ScriptedHosts({"root": {}, "leaf-0": {}, "leaf-1": {}}, ROOT, LEAF, peer("leaf-1", "k"), nodes=("n",))
    net.external_senders = {"k": member}
    net.publish_placement()
    member.send(net.now, "root", "take", "n", "leaf-1", Handle("h1"))
    net.settle()
    assert (net.received_by("root"), member.refused) == (["Started"], ["malformed"])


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
    net = ScriptedHosts(
        {"root": {}, "leaf-0": {}, **{name.replace("_", "-"): each for name, each in orders.items()}},
        ROOT,
        LEAF,
        machine_type=Fragile,
    )
    net.records_errors = True
    net.publish_placement()
    return net


def test_a_message_that_raises_is_undone_and_repeated_faults_block_its_node():
    words = ["one", *(f"bad {number}" for number in range(MAX_FAULTS_PER_NODE)), "two"]
    net = fragile(
        leaf_0={
            "Started": [Send("root", TextMessage(word)) for word in words[:-1]],
            "Joined near": [Send("root", TextMessage("two"))],
        }
    )
    root = net.machine_of("root")
    assert isinstance(root, Fragile)
    assert (root.received, root.count) == (["Started", "word one"], 2)
    net.publish_placement(ROOT, LEAF, NEAR)
    assert "word two" not in net.received_by("root")
    (problem,) = net.hosts["n"].problems
    assert problem == (
        f"root dropped {MAX_FAULTS_PER_NODE} messages of leaf-0 on m, the last one because of KeyError: 'no such round'"
    )


def test_the_result_of_an_op_that_raises_an_error_counts_as_a_failed_op():
    net = fragile(root={"Started": [RunOp("op", {}, ("bad result",))], "OpFailed bad result": []})
    assert net.computes
    net.finish_op()
    assert net.results, "the failure raises an error too: the job ends and says so"
    (state,) = net.hosts["n"].task_states(0.0)
    assert state.finished and state.reason == "root cannot continue: KeyError: 'no such round'"


def test_a_refused_replica_stops_no_job():
    net = fleet(root={"Started": [SaveCheckpoint(1), Send("leaf-0", TextMessage("saved"))]}, buddies={"root": "m"})
    assert net.finish_writes("n") == ["n root 1"] and net.hosts["n"].root_safe_label == -1
    (node, persist), net.persists = net.persists[0], []
    net.hosts[node].on_unwritable(0.0, persist.record, persist.replica, "no such blob")
    net.settle()
    assert net.hosts["n"].root_safe_label == 1
    assert net.hosts["n"].problems == ("m holds no replicas of root's checkpoints: malformed",)


@pytest.mark.thorough
@settings(max_examples=example_count(60))
@given(data=st.data(), loses=st.booleans())
def test_no_update_is_lost_when_tables_and_messages_are_late_lost_or_duplicated(
    data: st.DataObject, loses: bool
) -> None:
    """The root moves to another node and back while leaves send what is to be kept. Unless frames are lost, all comes
    while time stands still.
    """
    leaves = [peer(f"leaf-{number}", node) for number, node in enumerate("abc")]
    orders: dict[str, dict[str, list[Command]]] = {
        leaf.task: {
            "Started": [Send("root", TextMessage(f"first of {leaf.task}"), keep=1)],
            "Joined root": [Send("root", TextMessage(f"next of {leaf.task}"), keep=2)],
        }
        for leaf in leaves
    }
    net = ScriptedHosts({"root": {}, **orders}, ROOT, *leaves, nodes=("n", "m", "a", "b", "c"))
    tables = [
        Placement("j", view, "root", (peer("root", node, 1, view), *leaves))
        for view, node in ((1, "n"), (2, "m"), (3, "n"))
    ]
    pending_tables = {node: list(tables) for node in net.hosts}
    stranger = ExternalSender("mallory", view=FAR, root_saved=FAR)
    for node in net.hosts:
        stranger.send(0.0, "root" if node in "nm" else "leaf", "hello", node)
    net.frames_in_flight = frames = [(topics.parse(topic), payload) for topic, payload in stranger.take(0.0)]
    while any(pending_tables.values()) or frames:
        nodes = [node for node, left in pending_tables.items() if left]
        if nodes and (not frames or data.draw(st.booleans())):
            node = data.draw(st.sampled_from(nodes))
            net.hosts[node].on_placement(0.0, DesiredJob("j", {}, pending_tables[node].pop(0)))
        else:
            route, payload = frames.pop(data.draw(st.integers(0, min(8, len(frames) - 1))))
            for _ in range(data.draw(st.integers(0 if loses else 1, 2))):
                if route.target in net.hosts:
                    net.hosts[route.target].on_frame(0.0, route, payload)
        net.settle()
    net.frames_in_flight = None
    for _ in range(10 if loses else 0):
        net.advance(10.0)
    assert {f"word {which} of {leaf.task}" for which in ("first", "next") for leaf in leaves} <= set(
        net.received_by("root")
    )
    assert all(host.root_safe_label == -1 for host in net.hosts.values())


def test_the_replay_log_does_not_keep_many_long_messages():
    machine = ScriptedMachine(task="root")
    ScriptedMachine.scripts, replay_log = {"root": {}}, ReplayLog(machine)
    for number in range(20):
        event = Delivered("leaf-0", TextMessage(f"{number}" + "x" * (MAX_REPLAY_MESSAGE_BYTES // 4)))
        machine.step(event, 0.0)
        machine.received = ["short"]
        replay_log.record_step(machine, event, 0.0)
        assert len(replay_log._events) <= 4
    assert replay_log.rebuild_machine().received[0] == "short"
