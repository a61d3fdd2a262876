"""Problems with node ids and brokers are reported to operators, and to the other nodes of a job."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.api.requests import ListNodes, Ping
from fog_common.wire.control.fragments import payload_limit_warning
from fog_common.wire.control.messages import Announce, Desired, Presence
from fog_coordinator.state.nodes.node import DUPLICATE_ID_WARNING_S
from support.running_jobs import idle_world, running_world
from support.stand_ins import CoordinatorWorld


def note(world: CoordinatorWorld, name: str) -> str:
    return next(node.note for node in world.query(ListNodes()).nodes if node.node == name)


def test_two_machines_with_one_id_are_told_apart_from_one_that_restarts():
    world = idle_world()
    node = world.nodes["pi-2"]
    first = node.nonce
    world.kill("pi-2")
    world.run(1.0)
    world.boot("pi-2")
    world.run(1.0)
    assert node.nonce != first and note(world, "pi-2") == "", "a restart is not a second machine"
    world.send("", Presence("pi-2", first, True))
    world.send("", Announce("pi-2", first, node.profile))
    world.run(0.5)
    assert "two machines have this id" in note(world, "pi-2")
    (line,) = world.query(Ping()).troubles
    assert line.startswith("pi-2: two machines have this id")
    world.run(DUPLICATE_ID_WARNING_S + 1.0, tick_s=10.0)
    assert world.query(Ping()).troubles == ()


def test_a_worker_restarts_after_a_second_machine_ran_the_job_under_its_node_id():
    world = running_world()
    node = world.nodes["pi-1"]
    first = node.started["digits"]
    node.restart_worker(
        world.now, "digits"
    )  # the second machine's, whose incarnation the server's node knows from then on
    second, _ = node.started["digits"]
    world.run(2.0)
    node.started["digits"] = first
    world.run(5.0)
    task = next(task for task in world.status()["tasks"] if task["node"] == "pi-1")
    assert task["live"] and task["incarnation"] == node.started["digits"][0] > second


def test_all_nodes_of_a_job_get_the_smallest_payload_limit_of_their_brokers():
    world = running_world()
    payload_limits: dict[str, int] = {}
    check = world.check_sent_message

    def listen(node: str, message: object) -> None:
        if isinstance(message, Desired):
            payload_limits[node] = message.jobs[0].max_payload_bytes
        check(node, message)  # type: ignore[arg-type]

    world.check_sent_message = listen  # type: ignore[method-assign]
    view = world.status()["view"]
    for limit in (65_536, 0):
        node = world.nodes["pi-2"]
        world.send("", Announce("pi-2", node.nonce, replace(node.profile, payload_bytes=limit)))
        world.run(1.0)
        assert set(payload_limits) >= {"pi-1", "pi-2", "pi-3"} and set(payload_limits.values()) == {limit}
        assert note(world, "pi-2") == (payload_limit_warning(limit) if limit else "")
    assert world.status()["view"] == view


def test_agent_warnings_are_shown_sanitised_until_they_are_withdrawn():
    world = idle_world()
    for name in ("pi-1", "pi-2"):
        node = world.nodes[name]
        world.send("", Announce(name, node.nonce, replace(node.profile, warnings=("[red]a {0} %s\x1b[2J\nok",))))
    world.run(0.5)
    shown = "its agent warns: [red]a {0} %s\ufffd[2J ok"
    assert note(world, "pi-2") == shown and world.query(Ping()).troubles == (f"pi-1, pi-2: {shown}",)
    world.send("", Announce("pi-2", node.nonce, node.profile))
    world.run(0.5)
    assert note(world, "pi-2") == "" and world.query(Ping()).troubles == (f"pi-1: {shown}",)
