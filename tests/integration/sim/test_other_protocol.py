"""Nodes that speak another protocol than the coordinator, as during a staged upgrade."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_agent.daemon.effects import SendControl
from fog_agent.daemon.messaging import AgentMessaging
from fog_common.wire import topics
from fog_common.wire.api.requests import ListNodes, ReadAttention
from fog_common.wire.api.states import WAITING
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Desired, Heartbeat, HeartbeatDelta, Identify
from fog_common.wire.protocol import PROTOCOL
from support.operated import OperatedFleet, spec
from support.takeover_fleet import TakeoverWorld
from support.watched_fleet import WatchedWorld

ADVICE = "speaks another protocol than the coordinator; upgrade its agent"


class Upgrade:
    """Restarts the coordinator as if it were upgraded before these nodes, whose heartbeats it cannot even decode."""

    def __init__(self, patch, world, *nodes, protocol=PROTOCOL - 1):
        self.world, self.protocols, self.received = world, dict.fromkeys(nodes, protocol), []
        messages_for, receive = AgentMessaging.messages_for, AgentMessaging._receive

        def in_its_protocol(messaging, effect):
            if (number := self.protocols.get(messaging._core.node)) is None or not isinstance(effect, SendControl):
                return messages_for(messaging, effect)
            if isinstance(effect.message, Announce):
                effect = SendControl(replace(effect.message, protocol=number))
            sent = messages_for(messaging, effect)
            is_heartbeat = isinstance(effect.message, Heartbeat | HeartbeatDelta)
            return [each._replace(payload=b"\x81\xa4type\xa5Pulse") for each in sent] if is_heartbeat else sent

        def record(messaging, now, route, payload, retain):
            if messaging._core.node in self.protocols and (route.sender, route.kind) == ("coordinator", topics.CONTROL):
                self.received.append(messages.decode(payload))
            receive(messaging, now, route, payload, retain)

        patch.setattr(AgentMessaging, "messages_for", in_its_protocol)
        patch.setattr(AgentMessaging, "_receive", record)
        world.inject_fault("kill_coordinator")

    def node(self, name, down_s=1):
        del self.protocols[name]
        self.world.inject_fault("kill_agent", name, down_s)


def test_old_nodes_stay_listed_share_one_message_and_deliver_their_alarms_after_the_upgrade(monkeypatch, tmp_path):
    world = WatchedWorld(monkeypatch, tmp_path)
    upgrade = Upgrade(monkeypatch, world, "node-1", "node-2")
    world.wait(120)
    began_at = world.kernel.now
    world.run_pump("a", 5.0, 20)
    world.run_pump("a", 0.1, 900)

    rows = {row.node: row for row in world.coordinator.ask(ListNodes()).nodes}
    assert [(rows[name].state, rows[name].note) for name in upgrade.protocols] == [("online", ADVICE)] * 2
    assert world.states() == dict.fromkeys("abc", "unknown")
    assert world.told == ["Alarm 1: the nodes that wait for an upgrade"]
    assert world.status("s")["line"].startswith("no node is known to answer")
    assert "serves as before" in world.status("s")["warnings"][0]
    assert ADVICE in world.expect_refusal("node.drain", node="node-1")
    assert "needs the upgrade of node-1" in world.expect_refusal("job.pause", job="s")
    assert {item.kind for item in world.attention()} == {"alarm", "machine", "node"}
    (item,) = (item for item in world.attention() if item.kind == "node")
    assert (item.nodes, item.command) == (("node-1", "node-2"), "fogctl docs upgrade") and ADVICE in item.text
    assert {type(message) for message in upgrade.received} == {Identify}
    assert all(each.service for each in world.watching.values())
    assert ADVICE in world.request("job.worker_log", job="s", node="node-1")["absent"]

    upgrade.node("node-1")
    world.wait(60)
    waiting, fault = world.alarms()
    assert (fault.kind, fault.count, waiting.ended_at) == ("anomaly", 1, None)
    assert (fault.started_at, fault.ended_at) == pytest.approx((began_at, began_at + 20), abs=3)
    assert world.states() == {"a": "normal", "b": "normal", "c": "unknown"}
    upgrade.node("node-2")
    world.wait(60)
    assert world.states() == dict.fromkeys("abc", "normal")
    assert [alarm.ended_at is None for alarm in world.alarms()] == [False, False]


def test_each_outage_of_an_old_node_is_told(monkeypatch, tmp_path):
    world = WatchedWorld(monkeypatch, tmp_path)
    Upgrade(monkeypatch, world, "node-1", "node-2")
    world.wait(120)
    for _ in range(2):
        world.inject_fault("kill_agent", "node-1", 100)
        world.wait(600)
    outages = [alarm for alarm in world.alarms() if alarm.node == "node-1"]
    assert [(alarm.kind, alarm.ended_at is None) for alarm in outages] == [("unreachable", False)] * 2


def test_no_neighbour_takes_over_from_an_old_node_until_it_fails(monkeypatch, tmp_path):
    world = TakeoverWorld(monkeypatch, tmp_path)
    before = world.holders()
    Upgrade(monkeypatch, world, before["a"])
    assert set(world.follow("a", 900)) == {before["a"]} and world.holders() == before
    world.inject_fault("kill_agent", before["a"], 2000)
    assert world.follow("a", 60)[-1] not in ("", before["a"])


def test_training_waits_for_all_its_nodes_and_ends_with_the_same_weights(monkeypatch):
    expected = OperatedFleet().start_job(spec()).run_to_finish()["digest"]
    world = OperatedFleet().start_job(spec())
    upgrade = Upgrade(monkeypatch, world, "node-1", "node-2")
    for name in ("node-1", "node-2"):
        world.wait(200)
        status = world.status("a")
        assert status["state"] == "paused" and status["line"].endswith("node-2")
        for command in ("job.stop", "job.resume"):
            assert "needs the upgrade of" in world.expect_refusal(command, job="a")
        upgrade.node(name, down_s=180)
    assert world.run_to_finish()["digest"] == expected


def test_a_pause_by_a_person_outlasts_the_upgrade(monkeypatch):
    world = OperatedFleet().start_job(spec())
    upgrade = Upgrade(monkeypatch, world, "node-1")
    world.wait(60)
    world.request("job.pause", job="a")
    upgrade.node("node-1")
    world.wait(60)
    assert world.status("a")["state"] == "paused"


def test_a_new_job_leaves_out_a_node_of_a_later_protocol(monkeypatch):
    world = OperatedFleet().start_job(spec())
    world.run_to_finish()
    upgrade = Upgrade(monkeypatch, world, "node-1", protocol=PROTOCOL + 1)
    world.wait(60)
    named = world.submit(spec("b", nodes={"select": {"names": ["node-1"]}}), 0.0)
    world.wait(60)
    assert world.status(named)["state"] == WAITING and "upgrade the coordinator" in world.status(named)["line"]
    assert any("upgrade the coordinator" in item.text for item in world.coordinator.ask(ReadAttention()).items)
    assert not any(isinstance(message, Desired) for message in upgrade.received)
