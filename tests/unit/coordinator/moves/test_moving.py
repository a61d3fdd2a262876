"""The coordinator's core: a server that moves to another node."""

from __future__ import annotations

from fog_coordinator.moves.replica_holders import choose_replica_holders
from support.running_jobs import running_world, trained_world
from support.stand_ins import CoordinatorWorld, FakeNode


def test_the_server_of_a_lost_node_moves_to_its_replica_holder():
    world = trained_world()
    replica_holder = world.status()["buddies"]["server"]
    world.kill("cloud-1")
    world.run(2.0)
    assert "it moves to another node" in world.status()["line"]
    world.run(8.0)
    assert world.live_tasks()["server"] == replica_holder
    world.train()
    world.run(1.0)
    assert [record["round"] for record in world.status()["history"]] == [1, 2, 3, 4]


def test_the_server_moves_to_a_second_cloud_node_and_fetches_its_checkpoint():
    world = trained_world(clouds=2)
    replica_holder = world.status()["buddies"]["server"]
    world.kill("cloud-1")
    world.run(8.0)
    assert world.live_tasks()["server"] == "cloud-2"
    placement = world.sent_placements[-1][1]
    assert placement.fetch == {"server": replica_holder}
    world.train()
    world.run(1.0)
    assert world.status()["round"] >= 4


def test_without_a_replica_the_server_waits_for_its_node():
    world = running_world(edges=1)
    world.nodes["cloud-1"].disk["digits"] = {"server": [1, 2]}  # the replica holder never got a replica
    world.run(2.0)
    world.kill("cloud-1")
    world.run(120.0)
    assert "its only checkpoint is there" in world.status()["line"]
    assert "server" not in world.live_tasks()
    world.boot("cloud-1")
    world.run(2.0)
    assert world.live_tasks()["server"] == "cloud-1"


def test_a_server_without_a_checkpoint_restarts_elsewhere_after_a_while():
    world = running_world()
    world.kill("cloud-1")
    world.run(30.0)
    assert "server" not in world.live_tasks()
    world.run(40.0)
    assert world.live_tasks()["server"] == "pi-1"


def test_drain_moves_the_server_in_two_steps():
    world = trained_world(clouds=2)
    reply = world.reply_body("node.drain", node="cloud-1")
    assert reply["moving"] == ["server of digits"]
    world.run(0.3)
    assert world.live_tasks()["server"] == "cloud-1"  # runs on while its successor is prepared
    assert "cloud-2 is prepared to take it" in world.status()["line"]
    world.run(1.5)
    assert world.live_tasks()["server"] == "cloud-2"
    assert world.sent_placements[-1][1].fetch == {"server": "cloud-1"}
    world.train()
    world.run(2.0)
    assert world.nodes["cloud-1"].released
    assert not world.nodes["cloud-1"].jobs
    assert world.reply_body("node.show", node="cloud-1")["note"] == "drained: nothing of any job runs here"


def test_a_drained_server_stays_inside_its_site_when_possible():
    fogs = [FakeNode("fog-1", "fog", "hall-1"), FakeNode("fog-2", "fog", "hall-2"), FakeNode("fog-3", "fog", "hall-1")]
    world = CoordinatorWorld(*fogs, FakeNode("pi-1"), FakeNode("pi-2"))
    world.run(1.0)
    world.submit()
    world.run(2.0)
    assert world.live_tasks()["server"] == "fog-1"
    world.train()
    world.run(0.5)
    world.reply_body("node.drain", node="fog-1")
    world.run(3.0)
    assert world.live_tasks()["server"] == "fog-3"
    world.reply_body("node.drain", node="fog-3")
    world.run(3.0)
    assert world.live_tasks()["server"] == "fog-2", "no node of its site is left"


def test_goodbye_moves_the_server_and_lets_the_agent_go():
    world = trained_world(clouds=2)
    world.send("", world.nodes["cloud-1"].goodbye())
    world.run(3.0)
    assert world.live_tasks()["server"] == "cloud-2"
    world.run(1.0)
    assert not world.nodes["cloud-1"].up  # released, so it left
    world.boot("cloud-1")
    world.run(2.0)
    assert not world.reply_body("node.show", node="cloud-1")["draining"]


def test_data_tasks_of_a_draining_node_wait_and_come_back():
    world = running_world()
    world.reply_body("node.drain", node="pi-1")
    world.run(1.0)
    assert "trainer-0" not in world.live_tasks()
    assert world.nodes["pi-1"].released
    assert "trainer-0 waits for pi-1: draining" in world.status()["line"]
    world.reply_body("node.drain", node="pi-1", undo=True)
    world.run(2.0)
    assert world.live_tasks()["trainer-0"] == "pi-1"


def test_a_drain_without_a_successor_is_shown_and_does_not_release_the_node():
    world = trained_world(edges=1)
    world.reply_body("node.drain", node="pi-1")
    world.reply_body("node.drain", node="cloud-1")
    world.run(2.0)
    assert "no other node can take it" in world.status()["line"]
    assert not world.nodes["cloud-1"].released


def test_a_refusing_replica_holder_is_replaced_unless_there_is_no_other():
    world = trained_world()
    core, first = world.core, world.status()["buddies"]["server"]
    assert core is not None
    job, usable = core.job_table["digits"].job, {"cloud-1", "pi-1", "pi-2"}
    second = choose_replica_holders(job, usable.__contains__, refusers={"server": (first,)})["server"]
    assert second not in (first, "cloud-1")
    assert choose_replica_holders(job, usable.__contains__, refusers={"server": (second, first)})["server"] == first
