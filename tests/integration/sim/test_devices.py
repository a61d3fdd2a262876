"""Which devices may send inference requests in a simulated fleet. The tests find out by sending requests."""

from __future__ import annotations

import struct

import pytest

from fog_common.bus.base import BusEvent, Received
from fog_common.wire import topics
from fog_sim.interfaces import Port
from fog_sim.links import WIRED
from fog_sim.network import Connection
from support.serving import ServingWorld

ALL = ["node-1", "node-2", "node-3"]


def answered(world: ServingWorld, user: str = "cam-1", site: str = "home") -> list[str]:
    """The nodes that answer the user now, once the last change has reached them."""
    events: list[BusEvent] = []
    connection = Connection(world.broker, Port(WIRED), events.append)
    connection.subscribe(topics.answer_filter("sim", site, user, "m"))
    connection.start()
    world.wait(3.0)
    for node in ALL:
        connection.publish(
            topics.inbox("sim", "home", node, user, site, "infer~m"), struct.pack("<BBHI4B", 1, 1, 0, 7, 1, 2, 3, 4)
        )
    world.wait(3.0)
    connection.close()
    replies = [event for event in events if isinstance(event, Received)]
    assert all(struct.unpack_from("<2xHI", reply.payload) == (200, 7) for reply in replies), replies
    return sorted(topics.parse(reply.topic).sender for reply in replies)


@pytest.fixture
def world() -> ServingWorld:
    world = ServingWorld()
    world.request("device.add", devices=["cam-1"], site="home")
    return world.serve()


def test_adding_moving_and_revoking_reach_the_nodes_without_a_new_view(world: ServingWorld):
    view = world.status("s")["view"]
    assert (answered(world), answered(world, "cam-2")) == (ALL, [])
    world.request("device.add", devices=["cam-1", "cam-2"], site="yard")
    assert (answered(world), answered(world, site="yard"), answered(world, "cam-2", "yard")) == ([], ALL, ALL)
    world.request("device.revoke", devices=["cam-1"])
    assert (answered(world, site="yard"), answered(world, "cam-2", "yard")) == ([], ALL)
    world.request("node.rm", node="cam-2")
    assert answered(world, "cam-2", "yard") == [] and world.status("s")["view"] == view


def test_answers_go_on_without_the_coordinator_and_after_restarts(world: ServingWorld):
    world.request("device.add", devices=["cam-2"], site="home")
    world.request("device.revoke", devices=["cam-2"])
    world.wait(1.0)
    world.coordinator.kill()
    world.wait(30.0)
    assert (answered(world), answered(world, "cam-2")) == (ALL, [])
    world.nodes["node-3"].restart()
    world.kernel.run(world.kernel.now + 8.0)
    assert (answered(world), answered(world, "cam-2")) == (ALL, [])
    world.coordinator.boot()
    assert answered(world) == ALL
    world.nodes["node-1"].kill_worker()
    world.inject_fault("kill_agent", "node-2")
    world.wait_until(lambda: len(world.answering_versions()) == 3)
    assert (answered(world), answered(world, "cam-2")) == (ALL, [])


def test_a_node_that_was_cut_off_learns_of_a_revocation(world: ServingWorld):
    world.inject_fault("cut", "node-1", 60.0)
    world.wait(30.0)
    assert world.request("device.revoke", devices=["cam-1"])["unreached"] == ["node-1"]
    world.request("device.add", devices=["cam-2"], site="home")
    world.wait_until(lambda: answered(world, "cam-2") == ALL)
    assert answered(world) == []


def test_a_coordinator_without_its_journal_has_no_devices(world: ServingWorld):
    world.coordinator.kill()
    world.coordinator.rows = {}
    world.coordinator.boot()
    world.wait(30.0)
    assert answered(world) == [] and len(world.answering_versions()) == 3


def test_changing_one_of_thousands_of_devices_sends_only_one_page(world: ServingWorld):
    sizes: list[int] = []
    world.broker.on_message = lambda topic, payload: (
        sizes.append(len(payload)) if topic.endswith("node-1/coordinator/ctl") else None
    )
    world.request("device.add", devices=[f"sensor-{number}" for number in range(5000)], site="home")
    assert answered(world, "sensor-4999") == ALL and sum(sizes) > 80_000
    sizes.clear()
    world.request("device.revoke", devices=["sensor-4999"])
    assert (answered(world, "sensor-4999"), answered(world, "sensor-0")) == ([], ALL) and sum(sizes) < 3000


def test_a_node_needs_the_infer_right_to_send_requests_and_a_device_runs_no_task(world: ServingWorld):
    world.request("node.set", node="cloud-1", tier="cloud", site="cloud")
    assert answered(world, "cloud-1", "cloud") == []
    world.request("node.set", node="cloud-1", rights=["infer"])
    assert answered(world, "cloud-1", "cloud") == ALL
    world.request("node.set", node="cam-1", tier="edge")
    for name in ("cam-1", "late"):
        world.inject_fault("join", name)
    world.wait_until(lambda: "late" in world.answering_versions())
    world.wait(10.0)
    assert (
        "cam-1" not in world.answering_versions()
        and "registered as a device" in world.request("node.show", node="cam-1")["note"]
    )


@pytest.mark.parametrize(
    ("command", "name", "message"),
    [
        ("add", "node-1", "is a node"),
        ("add", "operator", "of its own"),
        ("add", "A/#", "a-z"),
        ("revoke", "cam-9", "has no record"),
    ],
)
def test_a_request_with_one_invalid_device_name_changes_nothing(
    world: ServingWorld, command: str, name: str, message: str
):
    before = world.request("device.list")
    reply = world.coordinator.request(
        f"device.{command}", devices=["cam-1", name], **({"site": "yard"} if command == "add" else {})
    )
    assert reply.exit_code == 2 and message in reply.error and world.request("device.list") == before
