"""Budgets: a job gets a warning at 80 %, and at 100 % it ends and keeps the model that it has."""

from __future__ import annotations

import pytest

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Blob, Finish, RoundRecord
from fog_common.wire.control.messages import Heartbeat
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.jobs.result_checks import sender_refusal
from fog_learning.core.registry import METHODS
from fog_learning.validation.job_reader import job_from, resolve_method
from support.reports import MeasuringNode, full_heartbeat
from support.stand_ins import SPEC, CoordinatorWorld, FakeNode


def world_with(**budgets: float) -> CoordinatorWorld:
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"), FakeNode("pi-2"))
    world.run(1.0)
    world.submit(budgets=budgets)
    world.run(2.0)
    assert world.status()["state"] == "running"
    return world


def report_power(world: CoordinatorWorld, seconds: float, watts: dict[str, float]) -> None:
    """Heartbeats of nodes that used so many watts since they began."""
    assert world.core is not None
    for name, power in watts.items():
        heartbeat = world.nodes[name].heartbeat(world.now)
        full = full_heartbeat(name, seconds, nonce=heartbeat.nonce)
        joules = {"measured": power * seconds}
        world.core.on_heartbeat(
            world.now,
            Heartbeat(
                name,
                heartbeat.nonce,
                heartbeat.desired_number,
                heartbeat.workers,
                uptime_s=heartbeat.uptime_s,
                energy_j=joules,
                counters=full.counters,
            ),
        )
    world.perform_effects()


def log(world: CoordinatorWorld) -> list[str]:
    return [event["text"] for event in world.reply_body("job.logs", job="digits")["events"]]


def stops(world: CoordinatorWorld) -> set[str]:
    return {placement.stop for _, placement in world.sent_placements if placement.stop}


def test_a_time_budget_warns_and_then_stops_the_job():
    world = world_with(time_s=20)
    world.run(13.0)
    assert not [line for line in log(world) if "budget" in line]
    world.run(4.0)
    assert [line for line in log(world) if line.startswith("warning: it used 16 of 20 s of its time budget")]
    assert world.status()["budgets"][0]["ratio"] == pytest.approx(0.9, abs=0.06)
    assert not stops(world)
    world.run(4.0)
    assert stops(world) == {"stopped, it used 20 of 20 s of its time budget"}
    assert world.status()["state"] == "running"
    assert "waiting for the model from cloud-1" in world.status()["line"]
    assert len([line for line in log(world) if line.startswith("warning")]) == 1


def test_a_job_stopped_by_its_budget_finishes_with_the_roots_model():
    world = world_with(time_s=5)
    world.train()
    world.run(6.0)
    assert stops(world)
    assert world.core is not None and sender_refusal(world.core.job_table.get("digits"), "server", "cloud-1") is None
    world.core.on_result(world.now, "digits", {"accuracy": 0.7}, "d" * 64)
    world.perform_effects()
    world.run(3.0)
    status = world.status()
    assert (status["state"], status["digest"], status["metrics"]["accuracy"]) == ("finished", "d" * 64, 0.7)
    assert status["line"].startswith("finished after 1 of 6 rounds: stopped, it used 5 of 5 s")
    assert not any(node.jobs for node in world.nodes.values())


def test_the_byte_budget_counts_the_bytes_of_all_nodes():
    world = world_with(bytes=500)
    seen = []
    for _ in range(4):
        world.train()
        world.run(2.0)
        seen.append((world.status()["bytes"]["total"], bool(stops(world))))
    assert (
        seen[0] == (200, False) and seen[-1][1]
    )  # each round 100 B from the root's node, and 100 from that with the copy
    assert all(stopped == (sent >= 500) for sent, stopped in seen)


def test_the_energy_budget_counts_only_joules_since_the_job_began():
    world = world_with(joules=100)
    report_power(world, 100.0, {"pi-1": 4.0, "pi-2": 4.0})  # 800 J, before anything of it can be said to be the job's
    assert world.status()["budgets"][0]["used"] is None
    report_power(world, 110.0, {"pi-1": 4.0, "pi-2": 4.0})
    assert world.status()["budgets"][0]["used"] == pytest.approx(80.0)
    assert [line for line in log(world) if "80 of 100 J" in line]
    report_power(world, 113.0, {"pi-1": 4.0, "pi-2": 4.0})
    world.run(0.5)
    assert stops(world)


def test_the_only_node_that_reports_energy_can_use_up_the_budget():
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"), *(FakeNode(f"pi-{number}") for number in range(1, 5))
    )
    world.run(1.0)
    world.submit(budgets={"joules": 100})
    world.run(2.0)
    for seconds in (100.0, 113.0):
        report_power(world, seconds, {"pi-1": 9.0})
    world.run(0.5)
    assert stops(world)


def test_one_node_can_use_up_the_budget_of_a_node():
    world = world_with(node_joules=100)
    report_power(world, 100.0, {"pi-1": 1.0, "pi-2": 9.0})
    report_power(world, 111.0, {"pi-1": 1.0, "pi-2": 9.0})
    assert world.status()["budgets"][0]["node"] == "pi-2"
    report_power(world, 112.0, {"pi-1": 1.0, "pi-2": 9.0})
    world.run(0.5)
    assert stops(world) == {"stopped, it used 108 of 100 J of its node_joules budget (pi-2)"}


def test_each_node_that_nears_its_budget_is_named_once():
    world = world_with(node_joules=100)
    report_power(world, 100.0, {"pi-1": 9.0, "pi-2": 8.5})
    report_power(world, 110.0, {"pi-1": 9.0, "pi-2": 8.5})
    report_power(world, 111.0, {"pi-1": 9.0, "pi-2": 8.5})
    warnings = [line for line in log(world) if line.startswith("warning")]
    assert [line.partition(";")[0] for line in warnings] == [
        "warning: it used 90 of 100 J of its node_joules budget (pi-1)",
        "warning: it used 85 of 100 J of its node_joules budget (pi-2)",
    ]


def test_the_node_byte_budget_counts_each_node_separately():
    world = world_with(node_bytes=250)
    while not stops(world):
        world.train()
        world.run(2.0)
    assert world.core is not None
    by_node = world.core.job_table["digits"].job.traffic.by_node
    assert by_node["cloud-1"] >= 250 and sum(by_node.values()) == world.status()["bytes"]["total"]
    assert stops(world) == {f"stopped, it used {by_node['cloud-1']:.0f} of 250 B of its node_bytes budget (cloud-1)"}


def test_the_node_cpu_budget_counts_across_worker_restarts():
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), MeasuringNode("pi-1"), FakeNode("pi-2"))
    world.run(1.0)
    world.submit(budgets={"node_cpu_s": 14})
    world.run(16.0)
    (budget,) = world.status()["budgets"]
    assert (budget["budget"], budget["node"]) == ("node_cpu", "pi-1") and 0.5 < budget["ratio"] < 1.0
    pi = world.nodes["pi-1"]
    assert isinstance(pi, MeasuringNode)
    pi.restart_worker(world.now, "digits")
    pi.counted_from = world.now
    world.run(3.0)
    assert world.status()["budgets"][0]["used"] > budget["used"]
    world.run(9.0)
    (stop,) = stops(world)
    assert stop.endswith("of 14 s of its node_cpu budget (pi-1)")


def test_a_budget_stop_survives_a_coordinator_restart():
    world = world_with(time_s=5)
    world.run(6.0)
    before = stops(world)
    world.kill_core()
    world.sent_placements.clear()
    world.start_core()
    world.run(3.0)
    assert before and stops(world) == before


def test_the_budget_metric_shows_the_used_ratio():
    world = world_with(time_s=20, joules=50)
    world.run(8.0)
    assert world.core is not None
    ratios = dict(
        MetricsExporter(world.core).collect(world.now, connected=True, rejected={})["fog_job_budget_used_ratio"]
    )
    assert ratios.keys() == {("digits", "time")}  # nothing is known of joules yet: absent, not 0
    assert 0.3 < ratios["digits", "time"] < 0.6


@pytest.mark.parametrize("budgets", [{"time_s": 0}, {"bytes": 0}, {"joules": -1}, {"hours": 1}])
def test_impossible_budgets_are_refused(budgets: dict[str, float]):
    with pytest.raises(ConfigError, match="budgets"):
        job_from({**SPEC, "budgets": budgets})


# -- the machines --------------------------------------------------------------------------


@pytest.mark.parametrize("name", [name for name, method in METHODS.items() if method.gives_model])
def test_a_root_that_is_stopped_before_its_first_model_says_that_it_has_none(name: str):
    (finish,) = _fresh_root(name).stop("stopped, it used 5 of 5 s", (), 5.0)
    assert isinstance(finish, Finish) and not finish.refs
    assert finish.why.startswith("stopped, it used 5 of 5 s; ") and "no model" in finish.why


def _fresh_root(name: str):
    from fog_common.runtime.machine import Peer

    method = METHODS[name]
    sharing = {"privacy": {"share_samples": True}}
    more = {"centralized": sharing, "network_aware": {**sharing, "data": {"arrive": {"intervals": 10}}}}
    more |= dict.fromkeys(("ditto", "fedper", "per_fedavg"), {"evaluation": {"where": "federated"}})  # noqa: RUF024
    job = job_from({**SPEC, "method": {"name": name}, **more.get(name, {})})
    _, plan = resolve_method(job)
    return method.build(job, plan, Peer("root", method.root, -1, "cloud-1", "cloud", "cloud", 1))


def test_a_stopped_fedavg_server_returns_the_last_rounds_weights_and_metrics():
    server = _fresh_root("fedavg")
    server.weights = Blob("a" * 64, 10)
    server.round_log.close(RoundRecord(1, 1.0, numbers={"accuracy": 0.5}))
    assert server.stop("stopped", (), 2.0) == [Finish({"weights": Blob("a" * 64, 10)}, {"accuracy": 0.5})]


def test_a_stopped_split_model_is_joined_before_it_is_returned():
    from fog_common.runtime.machine import OpCompleted, RunOp

    trunk = _fresh_root("fcddt")
    trunk.front_weights, trunk.trunk_weights = Blob("a" * 64, 10), Blob("b" * 64, 10)
    (run,) = trunk.stop("stopped", (), 2.0)
    assert isinstance(run, RunOp) and run.refs == {"local": trunk.front_weights, "trunk": trunk.trunk_weights}
    joined = Blob("c" * 64, 20)
    assert trunk.step(OpCompleted(run.tag, {"weights": joined}), 3.0) == [Finish({"weights": joined}, {})]


def test_a_model_over_several_sources_is_joined_once_their_parameters_have_come():
    from fog_common.runtime.machine import RunOp
    from fog_learning.methods.vertical.messages import Parameters

    junction = _fresh_root("fpl")
    junction.weights, branch = Blob("a" * 64, 10), Blob("b" * 64, 10)
    junction.parameters["branch1"] = Parameters("", 1, 5, 1, branch)
    (run,) = junction.stop("stopped", (), 2.0)
    assert isinstance(run, RunOp) and run.refs == {"segment0": junction.weights, "branch1": branch}
    junction.segments = ("segment",)
    assert [command.why for command in junction.stop("stopped", (), 2.0)] == ["stopped; there was no model yet"]


def test_a_stopped_observer_collects_the_models_of_all_peers():
    from fog_common.runtime.machine import CloseRound, Delivered, OpCompleted, Peer, Send
    from fog_learning.methods.gossip.messages import ModelReply

    observer = _fresh_root("gossip")
    peers = tuple(Peer(f"peer-{slot}", "peer", slot, f"pi-{slot}", "home", "edge", 1) for slot in range(2))
    observer.round_log.round = 3
    for number in (1, 2, 3):
        observer.round_log.close(RoundRecord(number, float(number), numbers={"accuracy": 0.1}))
    assert [command.to for command in observer.stop("stopped", peers, 4.0) if isinstance(command, Send)] == [
        "peer-0",
        "peer-1",
    ]
    weights = Blob("a" * 64, 10)
    for peer in peers:
        observer.step(Delivered(peer.task, ModelReply(3, Blob("b" * 64, 10), 3)), 5.0)
    for op in ("like", "added", "added"):
        observer.step(OpCompleted(("result", op), {"weights": weights, "sum": weights}), 5.0)
    (evaluation,) = observer.step(OpCompleted(("result", "mean"), {"weights": weights}), 5.0)
    close, *_, finish = observer.step(OpCompleted(evaluation.tag, numbers={"accuracy": 0.9, "loss": 0.1}), 6.0)
    assert isinstance(finish, Finish) and finish.refs == {"weights": weights} and finish.numbers["accuracy"] == 0.9
    assert close == CloseRound(RoundRecord(3, 3.0, numbers={"accuracy": 0.9, "rated_loss": 0.1}))
