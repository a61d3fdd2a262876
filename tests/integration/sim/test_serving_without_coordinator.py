"""A node that serves while its coordinator is dead, through restarts, and what it does when the coordinator is back."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial

import pytest
from msgspec.structs import replace

from fog_agent.daemon.assignments import WRITE_RETRY_S
from fog_agent.shared.policy import Policy
from fog_common.files.store import stored_file
from fog_common.wire.api.access_control import NodeRecord
from fog_coordinator.core import Core
from fog_learning.serving.inference.messages import InferRefusal
from fog_sim import coordinator
from support.operated import OperatedFleet, spec
from support.serving import ServingWorld, serving_job
from support.split import SplitWorld, is_correct_answer, picture_request

NODE = "node-1"


def serving(sealed: bool = False, nodes: int = 1) -> ServingWorld:
    return ServingWorld(nodes, sealed=sealed).serve()


def cut_off(world: ServingWorld, seconds: float = 1e6) -> None:
    world.wait(1.0)
    world.coordinator.kill()
    world.broker.restart(seconds)


def power_cut(world: OperatedFleet, node: str = NODE) -> None:
    world.nodes[node].power_loss()
    world.nodes[node].boot()
    advance(world, 8.0)


def advance(world: OperatedFleet, seconds: float) -> None:
    world.kernel.run(world.kernel.now + seconds)


def version(world: ServingWorld, job: str = "s") -> int | None:
    return world.answering_versions(job).get(NODE)


@pytest.mark.parametrize("sealed", [False, True])
def test_a_node_serves_through_restarts_and_without_a_gap_when_the_coordinator_returns(sealed: bool):
    world = serving(sealed)
    cut_off(world, 30.0)
    power_cut(world)
    assert version(world) == 1
    world.nodes[NODE].kill_worker()
    advance(world, 8.0)
    worker = world.nodes[NODE].workers["s"]
    assert version(world) == 1
    assert (
        not sealed or not worker.core._verifier.sealer.has_key
    )  # a stored table may be older than the last change of the key
    world.coordinator.boot()
    while world.kernel.now < 90.0:
        assert version(world) == 1
        advance(world, 0.2)
    assert world.nodes[NODE].workers["s"] is worker and world.servers()[NODE].state == "answering"
    assert not sealed or worker.core._verifier.sealer.has_key


def test_an_orderly_shutdown_keeps_the_deployment():
    world = serving()
    world.nodes[NODE].stop()
    world.wait_until(lambda: not world.nodes[NODE].alive)
    cut_off(world)
    power_cut(world)
    assert version(world) == 1


ENDINGS: dict[str, Callable[[ServingWorld], object]] = {
    "stop": lambda world: world.request("job.stop", job="s"),
    "pause": lambda world: world.request("job.pause", job="s"),
    "drain": lambda world: world.request("node.drain", node=NODE),
    "revoke": lambda world: world.request("node.revoke", node=NODE),
}


@pytest.mark.parametrize("away", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
def test_no_restart_brings_a_model_back_once_the_node_knows_that_its_job_ended(ending: str, away: bool):
    world = serving()
    if away:
        world.nodes[NODE].power_loss(silent=False)
    ENDINGS[ending](world)
    world.wait(3.0)
    world.nodes[NODE].boot()
    world.wait(8.0)
    assert version(world) is None
    cut_off(world)
    power_cut(world)
    assert not world.nodes[NODE].workers


def test_a_job_that_an_older_journal_has_brought_back_outlives_a_power_cut():
    world = serving()
    older = copy.deepcopy(world.coordinator.rows)
    world.request("job.stop", job="s")
    world.wait_until(lambda: world.nodes[NODE].disk.job_ends)
    world.coordinator.kill()
    world.coordinator.rows = older
    world.coordinator.boot()
    world.wait_until(lambda: version(world) == 1)
    cut_off(world)
    power_cut(world)
    assert version(world) == 1


def test_a_node_that_waits_to_be_admitted_again_serves_through_a_lost_link_and_a_power_cut(
    monkeypatch: pytest.MonkeyPatch,
):
    world = serving(sealed=True, nodes=2)
    monkeypatch.setattr(coordinator, "Core", partial(Core, nodes={"node-2": NodeRecord("edge", "home")}))
    world.coordinator.kill()
    world.coordinator.rows = {}
    world.coordinator.boot()
    world.wait(12.0)
    assert [name for name, server in world.servers().items() if server.state == "answering"] == ["node-2"]
    world.broker.cut(world.nodes[NODE].port, 20.0)
    world.wait(50.0)
    assert world.nodes[NODE].core.connected and version(world) == 1
    cut_off(world)
    power_cut(world)
    assert version(world) == 1


def test_a_job_that_has_replaced_the_stored_one_takes_over():
    world = serving()
    world.nodes[NODE].power_loss(silent=False)
    world.request("job.stop", job="s")
    world.wait(3.0)
    world.submit(serving_job(world.add_model(b"second"), "t"))
    world.nodes[NODE].boot()
    world.wait_until(lambda: version(world, "t") == 2 and version(world) is None)
    assert list(world.nodes[NODE].disk.tables) == ["t"]


@pytest.mark.parametrize("fault", [power_cut, lambda world: world.nodes[NODE].kill_worker()])
def test_a_node_that_missed_a_rollout_keeps_the_old_version_until_it_has_the_new_one(
    fault: Callable[[ServingWorld], None],
):
    world, node, digest = (world := serving(nodes=2)), world.nodes[NODE], stored_file(b"second").digest
    node.power_loss(silent=False)
    world.request("rollout.start", job="s", model=world.add_model(b"second"), policy={"canary": 0.0})
    world.wait_until(lambda: world.request("rollout.status", job="s")["phase"] == "done")
    world.broker.cut(node.port, 8.0)
    power_cut(world)
    while node.core.jobs["s"].desired.deployment.active.version == 1:
        advance(world, 0.001)
    world.coordinator.kill()
    advance(world, 5.0)
    assert node.disk.files.size(digest) is None and version(world) == 1
    fault(world)
    advance(world, 8.0)
    assert version(world) == 1
    world.coordinator.boot()
    while (answering := version(world)) != 2:
        assert answering == 1 and world.kernel.now < 200.0
    cut_off(world)
    power_cut(world)
    assert version(world) == 2


def test_a_canary_answers_with_the_old_version_and_loads_the_candidate_when_the_rollout_goes_on():
    world = serving()
    world.request(
        "rollout.start", job="s", model=world.add_model(b"second"), policy={"min_requests": 3, "max_slowdown": 1000}
    )
    world.wait_until(lambda: world.nodes[NODE].disk.tables["s"].deployment.shadow)
    world.coordinator.kill()
    power_cut(world)
    assert version(world) == 1 and world.nodes[NODE].core.jobs["s"].state.tasks[0].serving.loaded_versions == (1,)
    world.coordinator.boot()
    world.wait_until(lambda: version(world) == 2)


def test_the_present_policy_applies_to_a_stored_deployment():
    world, node = (world := serving()), world.nodes[NODE]
    cut_off(world)
    node._limits = replace(node._limits, policy=Policy(jobs=("other",)))
    power_cut(world)
    assert not node.workers and "accepts only jobs named other" in node.core.jobs["s"].reason


def test_a_full_disk_is_reported_and_the_table_is_stored_once_there_is_space():
    world, disk = (world := serving()), world.nodes[NODE].disk
    before, disk.full = disk.tables["s"], True
    world.request("device.add", devices=["cam-1"], site="home")
    world.wait(3.0)
    assert disk.tables["s"] is before and version(world) == 1
    assert "its assignments cannot be stored" in str(world.request("node.show", node=NODE))
    disk.full = False
    world.wait(WRITE_RETRY_S)
    assert disk.tables["s"].devices.site_of("cam-1") == "home" and "cannot be stored" not in str(
        world.request("node.show", node=NODE)
    )


@pytest.mark.slow
def test_a_training_job_waits_for_the_coordinator_and_then_finishes():
    world = OperatedFleet(3).start_job(spec(rounds=6))
    world.coordinator.kill()
    power_cut(world)
    assert not world.nodes[NODE].workers and "a" in world.nodes[NODE].disk.tables
    world.coordinator.boot()
    world.run_to_finish()


@pytest.mark.slow
@pytest.mark.parametrize("fallback", [True, False])
def test_the_entry_of_a_split_model_answers_alone_if_it_has_the_fallback(fallback: bool):
    world = SplitWorld().split("c1", fallback=fallback)
    world.wait(5.0)
    world.coordinator.kill()
    power_cut(world, "pi-1")
    reply = world.infer("pi-1", picture_request())
    assert (
        is_correct_answer(picture_request(), reply)
        if fallback
        else isinstance(reply, InferRefusal) and reply.reason == "not_ready"
    )
    world.coordinator.boot()
    world.wait(10.0)
    assert world.settle().cut().settled and is_correct_answer(picture_request(), world.infer("pi-1", picture_request()))


@pytest.mark.slow
def test_a_split_model_is_not_paused_if_a_coordinator_without_its_journal_finds_only_a_restarted_helper():
    world = SplitWorld().split("c1", fallback=True)
    world.wait(3.0)
    world.coordinator.kill()
    world.coordinator.rows = {}
    world.broker.cut(world.nodes["pi-1"].port, 60.0)
    for name in sorted(world.nodes.keys() - {"pi-1"}):
        power_cut(world, name)
    world.coordinator.boot()
    world.wait(100.0)
    assert world.settle().cut().settled and is_correct_answer(picture_request(), world.infer("pi-1", picture_request()))
