"""The coordinator's core: nodes that come, go, drain and join a running job."""

from __future__ import annotations

import pytest

from fog_common.wire.control.messages import Announce, Heartbeat, Identify, Presence, WorkerState
from fog_coordinator.state.effects import SendToNode
from fog_coordinator.state.timeouts import Rules
from support.running_jobs import idle_world, running_world
from support.stand_ins import CoordinatorWorld, FakeNode


def test_a_lost_data_node_leaves_and_joins_again_as_a_new_instance():
    world = running_world()
    before = world.status()
    world.kill("pi-2")
    world.run(world.rules.return_s + 2.0)
    assert "trainer-1" not in world.live_tasks()
    assert "trainer-1 waits for pi-2: its connection ended; offline" in world.status()["line"]
    world.boot("pi-2")
    world.run(2.0)
    task = next(task for task in world.status()["tasks"] if task["task"] == "trainer-1")
    assert task["live"]
    assert task["incarnation"] > 1
    assert task["since"] > before["view"]


def test_an_agent_that_only_reconnects_changes_nothing():
    world = running_world()
    view = world.status()["view"]
    node = world.nodes["pi-2"]
    for message in (
        Presence("pi-2", node.nonce, True),
        Announce("pi-2", node.nonce, node.profile),
        node.heartbeat(world.now),
    ):
        world.send("", message)
    world.run(2.0)
    assert world.status()["view"] == view


def test_a_node_with_data_that_is_gone_is_waited_for_and_the_wait_is_shown():
    world = running_world()
    view = world.status()["view"]
    world.kill("pi-2", 0.0)
    world.run(3.0)
    status = world.status()
    assert (status["view"], world.live_tasks()["trainer-1"]) == (view, "pi-2")
    wait = next(wait for wait in status["waits"] if wait["who"] == ["pi-2"])
    assert wait["what"] == "pi-2 is gone, its connection ended; the round continues without trainer-1 in"
    assert (round(wait["since_s"]), round(wait["until_s"])) == (3, 7)
    world.run(9.0)
    assert "trainer-1" not in world.live_tasks()
    assert world.status()["view"] == view + 1


def test_an_exited_worker_is_waited_for_and_its_next_incarnation_joins_at_once():
    world = running_world()
    view = world.status()["view"]
    node = world.nodes["pi-2"]
    assert world.core is not None
    exited = WorkerState("digits", 1, "exited", problems=("killed by SIGKILL",), waited_s=0.5, retry_s=1.5)
    world.deliver("", Heartbeat("pi-2", node.nonce, 99, (exited,), uptime_s=world.now + 1.0))
    world.step()
    world.core.on_timer(world.now + 0.2)
    status = world.status()
    assert (status["view"], "trainer-1" in world.live_tasks()) == (view, True)
    wait = next(wait for wait in status["waits"] if wait["who"] == ["pi-2"])
    assert (
        wait["what"] == "trainer-1 waits for pi-2: worker exited: killed by SIGKILL; the round continues without it in"
    )
    world.deliver(
        "", Heartbeat("pi-2", node.nonce, 99, (WorkerState("digits", 2, "ready", view=view),), uptime_s=world.now + 2.0)
    )
    world.core.on_timer(world.now + 0.4)
    placement = world.core.fleet_state.desired_state.placement(world.core.job_table["digits"].job)
    assert placement.view == view + 1
    assert next(peer.incarnation for peer in placement.tasks if peer.task == "trainer-1") == 2


@pytest.mark.parametrize(("start_s", "wait_s"), [(None, 10), (3.0, 10), (6.0, 12), (25.0, 13)])
def test_the_wait_for_an_exited_worker_depends_on_its_last_start_up_time(start_s: float | None, wait_s: int):
    world = running_world()
    node = world.nodes["pi-2"]
    view = world.status()["view"]

    def beat(worker: WorkerState) -> None:
        world.deliver("", Heartbeat("pi-2", node.nonce, 99, (worker,), uptime_s=world.now + 1.0))

    beat(WorkerState("digits", 1, "ready", view=view, start_s=start_s))
    world.step()
    beat(WorkerState("digits", 1, "exited", problems=("killed by SIGKILL",), waited_s=0.0, retry_s=1.0))
    assert world.core is not None
    world.core.on_timer(world.now + 0.2)
    wait = next(wait for wait in world.status()["waits"] if wait["who"] == ["pi-2"])
    assert round(wait["until_s"]) == wait_s


def report_giving_up(world: CoordinatorWorld, name: str) -> None:
    """The agent of a node reports that it starts no more workers of the job."""
    node = world.nodes[name]
    worker = WorkerState("digits", 8, "refused", problems=("its worker ended 8 times",), given_up=True)
    world.deliver("", Heartbeat(name, node.nonce, 99, (worker,), uptime_s=world.now + 1.0))
    assert world.core is not None
    world.core.on_timer(world.now + 0.2)


def test_a_job_goes_on_without_nodes_that_gave_it_up_until_none_with_data_is_left():
    world = running_world()
    for name in ("pi-1", "pi-2"):
        report_giving_up(world, name)
    assert world.status()["state"] == "running"
    texts = [event["text"] for event in world.reply_body("job.logs", job="digits")["events"]]
    assert any(line.endswith("pi-1, pi-2 gave up the job: its worker ended 8 times") for line in texts)
    report_giving_up(world, "pi-3")
    status = world.status()
    assert (status["state"], status["why"]) == ("failed", "pi-1, pi-2, pi-3: its worker ended 8 times")


def test_a_node_with_data_that_drains_leaves_at_once():
    world = running_world()
    world.reply_body("node.drain", node="pi-2")
    world.run(0.5)
    assert "trainer-1" not in world.live_tasks()


@pytest.mark.parametrize("sigterm", [False, True])
def test_a_node_with_data_that_drains_finishes_its_round_first(sigterm: bool):
    world = running_world()
    world.nodes["pi-2"].busy = True
    world.run(6.0)
    if sigterm:
        world.send("", world.nodes["pi-2"].goodbye())
    else:
        world.reply_body("node.drain", node="pi-2")
    world.run(6.0)
    assert "trainer-1" in world.live_tasks() and not world.nodes["pi-2"].released
    shown = next(wait for wait in world.status()["waits"] if "trainer-1 finishes its round on pi-2" in wait["what"])
    assert shown["since_s"] == pytest.approx(6.0, abs=0.1) and shown["until_s"] == pytest.approx(
        world.rules.finish_s - 6.0, abs=0.1
    )
    assert world.reply_body("node.show", node="pi-2")["note"] == "draining: trainer-1 of digits to finish the round"
    world.nodes["pi-2"].busy = False  # trained, and delivered
    world.run(5.6)
    assert "trainer-1" not in world.live_tasks() and world.nodes["pi-2"].released


@pytest.mark.parametrize("others", [("cloud-3",), ()])
@pytest.mark.parametrize("killed", [False, True])
def test_a_successor_that_refuses_is_passed_over(killed: bool, others: tuple[str, ...]):
    clouds = [
        FakeNode("cloud-1", "cloud", "cloud"),
        FakeNode("cloud-2", "cloud", "cloud", problems={"digits": ("data set digits not found",)}),
        *(FakeNode(name, "cloud", "cloud") for name in others),
    ]
    world = CoordinatorWorld(*clouds, FakeNode("pi-1"), FakeNode("pi-2"), FakeNode("pi-3"))
    world.run(1.0)
    world.submit()
    world.run(3.0)
    world.train(until=2)
    assert world.live_tasks()["server"] == "cloud-1"
    if killed:
        world.kill("cloud-1")
    else:
        world.reply_body("node.drain", node="cloud-1")
    world.run(60.0)
    taken = world.live_tasks().get("server", "")
    assert taken == "cloud-3" if others else taken.startswith("pi-")


def test_a_node_that_drains_does_not_stay_for_ever():
    world = running_world()
    world.nodes["pi-2"].busy = True
    world.reply_body("node.drain", node="pi-2")
    world.run(world.rules.finish_s - 0.5)
    assert "trainer-1" in world.live_tasks()
    world.run(2.0)
    assert "trainer-1" not in world.live_tasks() and world.nodes["pi-2"].released


def test_a_silent_node_loses_its_task_without_a_further_grace_period():
    world = running_world()
    world.nodes["pi-2"].up = False
    world.run(world.rules.offline_after_s + 2.0)
    assert "trainer-1" not in world.live_tasks()


def test_a_short_loss_of_the_connection_keeps_the_instance():
    world = running_world(rules=Rules(return_s=0.0))
    node = world.nodes["pi-2"]
    world.deliver("", Presence("pi-2", node.nonce, False))
    world.run(0.25)
    assert "trainer-1" not in world.live_tasks()
    for message in (
        Presence("pi-2", node.nonce, True),
        Announce("pi-2", node.nonce, node.profile),
        node.heartbeat(world.now),
    ):
        world.send("", message)
    world.run(1.0)
    task = next(task for task in world.status()["tasks"] if task["task"] == "trainer-1")
    assert (task["live"], task["since"], task["incarnation"]) == (True, 2, 1)


def test_a_last_will_of_an_older_connection_is_ignored():
    world = running_world()
    world.deliver("", Presence("pi-2", "of-an-older-connection", False))
    world.run(1.0)
    assert "trainer-1" in world.live_tasks()


def test_silence_means_offline_but_not_while_the_coordinator_itself_is_cut_off():
    world = running_world()
    world.nodes["pi-2"].up = False  # frozen: no will, no word
    assert world.core is not None
    world.core.on_disconnected(world.now)
    world.run(30.0)
    for name in ("cloud-1", "pi-1", "pi-3"):
        world.nodes[name].up = True
    assert "trainer-1" in world.live_tasks()
    world.core.on_connected(world.now)
    world.run(15.0)
    assert "trainer-1" in world.live_tasks()
    world.run(10.0)
    assert "trainer-1" not in world.live_tasks()
    assert "no heartbeat for 20 s" in world.status()["line"]


def test_an_unknown_node_is_asked_who_it_is():
    world = idle_world()
    assert world.core is not None
    world.core.on_heartbeat(world.now, Heartbeat("stranger", "n"))
    sends = [effect for effect in world.core.take_effects() if isinstance(effect, SendToNode)]
    assert {effect.node for effect in sends} == {"stranger"}
    assert all(isinstance(effect.message, Identify) for effect in sends)
    world.core.on_heartbeat(world.now, Heartbeat("stranger", "n"))
    assert world.core.take_effects() == []  # not again at once


def test_an_overtaken_heartbeat_is_ignored():
    world = running_world()
    node = world.nodes["pi-1"]
    old = Heartbeat("pi-1", node.nonce, 0, (), uptime_s=0.5)
    view = world.status()["view"]
    world.deliver("", old)
    world.run(1.0)
    assert world.status()["view"] == view


def test_the_desired_state_is_not_resent_for_every_heartbeat():
    world = running_world()
    assert world.core is not None
    node = world.nodes["pi-1"]
    world.effects.clear()
    for n in range(10):  # the node did not hear its Desired
        world.core.on_heartbeat(
            world.now + n * 0.01, Heartbeat("pi-1", node.nonce, 0, (), uptime_s=world.now + n * 0.01)
        )
    world.perform_effects()
    assert sum(isinstance(effect, SendToNode) and effect.node == "pi-1" for effect in world.effects) <= 1


def test_a_newcomer_takes_the_slot_of_a_node_that_never_came():
    world = idle_world(rules=Rules(orphan_after_s=5.0))
    world.submit()
    world.kill("pi-3", 0.0)
    world.run(8.0)
    assert "pi-3: offline" in world.status()["line"]
    world.nodes["pi-4"] = FakeNode("pi-4")
    world.boot("pi-4")
    world.run(2.0)
    assert world.live_tasks()["trainer-2"] == "pi-4"


def test_a_node_without_a_slot_stands_by_until_one_is_free_for_good():
    """The slot's node has trained; when it comes back, it is the one that watches."""
    world = running_world(rules=Rules(orphan_after_s=5.0, return_s=2.0))
    world.nodes["pi-4"] = FakeNode("pi-4")
    world.boot("pi-4")
    world.run(1.0)
    assert world.status()["watching"] == ["pi-4"]
    view = world.status()["view"]
    world.kill("pi-2")
    world.run(4.0)
    assert "trainer-1" not in world.live_tasks()
    world.run(4.0)
    status = world.status()
    assert world.live_tasks()["trainer-1"] == "pi-4"
    assert status["watching"] == []
    assert status["view"] > view
    world.boot("pi-2")
    world.run(8.0)
    assert world.live_tasks() == {"server": "cloud-1", "trainer-0": "pi-1", "trainer-1": "pi-4", "trainer-2": "pi-3"}
    assert world.status()["watching"] == ["pi-2"]
    assert not world.nodes["pi-2"].jobs
    texts = [event["text"] for event in world.reply_body("job.logs", job="digits")["events"]]
    assert "pi-4 is online, but no slot is free: it stands by for the next one" in texts
    assert "pi-4 takes slot 1 of pi-2, which is gone for good" in texts


def test_a_slot_with_local_data_is_never_given_to_another_node():
    world = idle_world(rules=Rules(orphan_after_s=5.0))
    world.submit(data={"name": "machines", "local": True}, nodes={"count": 3})
    world.run(2.0)
    world.nodes["pi-4"] = FakeNode("pi-4")
    world.boot("pi-4")
    world.kill("pi-2")
    world.run(12.0)
    assert "trainer-1" not in world.live_tasks()
    assert world.status()["watching"] == ["pi-4"]


def test_a_node_that_the_job_does_not_name_takes_no_slot():
    world = idle_world(rules=Rules(orphan_after_s=5.0))
    world.submit(nodes={"select": {"names": ["pi-1", "pi-2"]}})
    world.run(2.0)
    world.kill("pi-2")
    world.run(12.0)
    assert world.live_tasks() == {"server": "cloud-1", "trainer-0": "pi-1"}
    assert world.status()["watching"] == []


def test_a_node_that_is_wanted_by_a_job_in_the_queue_takes_no_slot_of_another():
    world = running_world(rules=Rules(orphan_after_s=5.0))
    waiting = world.submit(name="waiting", nodes={"select": {"names": ["pi-1", "pi-4"]}})
    assert world.status(waiting)["state"] == "queued"
    world.nodes["pi-4"] = FakeNode("pi-4")
    world.boot("pi-4")
    world.kill("pi-2")
    world.run(12.0)
    assert "trainer-1" not in world.live_tasks()


def test_a_node_with_its_own_data_joins_a_running_job():
    world = idle_world(edges=2)
    world.submit(data={"name": "machines", "local": True})
    world.run(2.0)
    world.nodes["pi-3"] = FakeNode("pi-3")
    world.boot("pi-3")
    world.run(2.0)
    assert world.live_tasks()["trainer-2"] == "pi-3"


def test_a_model_with_a_branch_for_each_source_takes_no_further_one():
    world = idle_world(edges=2)
    world.submit(method={"name": "fpl"}, data={"name": "machines", "local": True}, evaluation={"where": "none"})
    world.run(2.0)
    world.nodes["pi-3"] = FakeNode("pi-3")
    world.boot("pi-3")
    world.run(2.0)
    assert {task for task in world.live_tasks() if task.startswith("source")} == {"source-0", "source-1"}
    assert world.status()["watching"] == ["pi-3"]
