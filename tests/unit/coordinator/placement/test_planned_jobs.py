"""Jobs whose cut and placement the coordinator plans: what workers get, where tasks go, and when they move."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.requests import PlanJob
from fog_common.wire.control.messages import Announce, Profile, WorkerState
from fog_common.wire.control.preflight_findings import BlockReport
from fog_coordinator.planning import planner
from fog_coordinator.planning.planner import best_plans
from fog_coordinator.planning.training_cost import objective_value, step_cost
from fog_learning.core.costs.demands import Phase, Requirements
from fog_learning.core.registry import METHODS
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import PlacementSection
from fog_learning.validation.job_reader import job_from
from support.node_profiles import node_profile
from support.stand_ins import CoordinatorWorld, FakeNode

SLOW = node_profile("slow", flops=1e9, op_s=0.001, rtt_s=0.01, bytes_s=1e6, idle_w=2.0, core_w=1.0, byte_j=1e-6)
FAST = node_profile("fast", flops=1e10, op_s=0.001, rtt_s=0.002, bytes_s=1e8, idle_w=10.0, core_w=5.0, byte_j=1e-9)


def job(**changes: Any) -> Any:
    spec = {
        "name": "p",
        "method": {"name": "fcddt", "cut": "auto"},
        "model": {"name": "cnn"},
        "data": {"name": "mnist"},
        **changes,
    }
    return job_from(spec)


def planned(
    file: Any, roster: list[NodeProfile], candidates: list[NodeProfile], keep: int = 2
) -> list[planner.PlacementPlan]:
    found = best_plans(file, METHODS[file.method["name"]], roster, candidates, keep)
    assert found.plans, found.reason
    return list(found.plans)


@dataclass
class Measured(FakeNode):
    """A node whose agent knows what it can do; its worker starts anew when its job file changes."""

    flops: float | None = None
    worker_flops: float | None = None
    """What a worker measures here; None: what the agent announced."""
    memory_free: int = 1 << 32
    memory_limit: int = 1 << 32
    bytes_s: float = 1e7
    labels: dict[str, str] = field(default_factory=dict)
    watts: dict[str, float] = field(default_factory=dict)
    blocks: tuple[BlockReport, ...] = ()
    """What its worker says of a user's own module."""

    @property
    def profile(self) -> Profile:
        known = {
            "flops": self.flops,
            "op_s": 1e-3,
            "rtt_s": 1e-3,
            "bandwidth_bytes_s": self.bytes_s,
            "labels": self.labels,
            **self.watts,
        }
        return replace(
            super().profile, memory_bytes=self.memory_limit, memory_free_bytes=self.memory_free, message_s=8e-4, **known
        )

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        state, flops = super()._worker(name, incarnation), self.worker_flops or self.flops
        state = replace(state, blocks=self.blocks)
        return replace(state, gauges={"flops_per_second": flops}) if flops else state


CUT_JOB: dict[str, Any] = {
    "method": {"name": "fcddt", "cut": "auto"},
    "model": {"name": "cnn"},
    "data": {"name": "mnist"},
}


def fleet(*nodes: Measured) -> CoordinatorWorld:
    world = CoordinatorWorld(*nodes)
    world.run(1.0)
    return world


def edge(number: int, **options: Any) -> Measured:
    return Measured(f"pi-{number}", flops=4e9, **options)


def test_cut_and_trunk_are_chosen_and_workers_get_the_resolved_job_file():
    world = fleet(
        Measured("cloud-1", "cloud", "cloud", flops=1e8), Measured("fog-1", "fog", flops=5e10), edge(1), edge(2)
    )
    world.submit(**CUT_JOB, placement={})
    world.run(2.0)
    assert world.live_tasks()["trunk"] == "fog-1"
    plan = world.status()["plan"]
    sent_method = world.nodes["pi-1"].jobs["digits"].spec["method"]
    assert sent_method["cut"] == plan["predicted"]["settings"]["cut"] and isinstance(sent_method["cut"], int)
    assert plan["runner_up"]["step_s"] >= plan["predicted"]["step_s"] > 0
    assert plan["measured"] is None and plan["error"] is None


def test_without_a_placement_section_the_trunk_is_in_the_cloud_and_only_the_cut_is_chosen():
    world = fleet(Measured("cloud-1", "cloud", "cloud", flops=1e8), Measured("fog-1", "fog", flops=5e10), edge(1))
    world.submit(**CUT_JOB)
    world.run(2.0)
    assert world.live_tasks()["trunk"] == "cloud-1"
    assert world.status()["plan"]["predicted"]["settings"]["cut"] > 1  # the cloud is slow here


@pytest.mark.parametrize(
    ("rules", "node"),
    [
        ({"tier": ["cloud"]}, "cloud-1"),
        ({"names": ["pi-2"]}, "pi-2"),
        ({"labels": {"gpu": "yes"}}, "cloud-1"),
        ({"site": ["home"]}, "fog-1"),
    ],
)
def test_the_trunk_is_placed_within_the_placement_constraints(rules: dict[str, Any], node: str):
    cloud = Measured("cloud-1", "cloud", "cloud", flops=1e8, labels={"gpu": "yes"})
    world = fleet(cloud, Measured("fog-1", "fog", flops=5e10), edge(1), edge(2))
    world.submit(**CUT_JOB, placement=rules)
    world.run(2.0)
    assert world.live_tasks()["trunk"] == node


def test_constraints_hold_for_a_task_that_has_to_move():
    world = fleet(
        Measured("cloud-1", "cloud", "cloud", flops=1e8),
        Measured("fog-1", "fog", flops=5e10),
        Measured("fog-2", "fog", flops=1e9),
        edge(1),
    )
    world.submit(**CUT_JOB, placement={"tier": ["fog"]})
    world.run(2.0)
    world.reply_body("node.drain", node="fog-1")
    world.run(4.0)
    assert world.live_tasks()["trunk"] == "fog-2"


def test_a_constraint_that_no_node_meets_is_shown_in_the_status():
    world = fleet(edge(1), Measured("cloud-1", "cloud", "cloud", flops=1e10))
    world.submit(**CUT_JOB, placement={"labels": {"gpu": "yes"}})
    world.run(1.0)
    assert world.status()["line"] == "queued: no node is free that is with label gpu=yes (placement)"


def test_a_job_short_of_memory_waits_and_shows_needed_and_free_memory():
    world = fleet(
        edge(1, memory_free=512_000_000),
        edge(2, memory_free=300_000_000),
        Measured("cloud-1", "cloud", "cloud", flops=1e10),
    )
    world.submit(model={"name": "mlp"}, resources={"memory_mb": 900})
    world.run(1.0)
    assert world.status()["line"] == "waiting for nodes: trainer needs 900 MB, largest free is 512 MB on pi-1"
    world.nodes["pi-1"].memory_free = 1 << 31
    world.deliver("", Announce("pi-1", world.nodes["pi-1"].nonce, world.nodes["pi-1"].profile))
    world.run(3.0)
    assert world.status()["state"] == "running"
    assert world.live_tasks() == {"server": "cloud-1", "trainer-0": "pi-1"}


def test_what_the_workers_measure_changes_the_plan_before_training_begins():
    """Nobody had ever measured the cloud node: it was guessed to be fast, and is not."""
    cloud = Measured("cloud-1", "cloud", "cloud", worker_flops=1e8, bytes_s=1e9)
    world = fleet(cloud, edge(1, bytes_s=1e9), edge(2, bytes_s=1e9))
    world.submit(**CUT_JOB, placement={})
    assert world.status()["plan"]["predicted"]["guessed"] == ["cloud-1: flops"]
    before = world.status()["plan"]["predicted"]["settings"]
    world.run(4.0)
    status = world.status()
    assert status["state"] == "running"
    assert world.live_tasks()["trunk"] != "cloud-1"
    assert status["plan"]["predicted"]["settings"] != before
    settings = status["plan"]["predicted"]["settings"]
    assert {world.nodes[f"pi-{n}"].jobs["digits"].spec["method"]["cut"] for n in (1, 2)} == {settings["cut"]}
    assert all(
        world.nodes[name].incarnations["digits"] == 2 for name in ("pi-1", "pi-2")
    )  # the first workers had the old cut
    assert not world.nodes["cloud-1"].jobs
    texts = [event["text"] for event in world.reply_body("job.logs", job="digits")["events"]]
    assert any(text.startswith("measured: a step takes") for text in texts)


def test_unconfigured_power_values_are_marked_as_assumed():
    """An agent without an `energy:` section announces the defaults of the energy model; an old one announces nothing."""
    configured = {"idle_w": 7.0, "core_w": 4.0, "byte_j": 3e-7}
    world = fleet(
        Measured("cloud-1", "cloud", "cloud", flops=1e10, watts=configured),
        edge(1, watts={"idle_w": 3.0, "core_w": 2.0, "byte_j": 1e-8}),
        edge(2),
    )
    world.submit(**CUT_JOB, placement={"objective": "energy", "names": ["cloud-1"]})
    assert world.status()["plan"]["predicted"]["assumed"] == [
        "3 W idle: pi-1, pi-2",
        "1.5 W more while computing: pi-2",
        "1e-08 J per byte: pi-1, pi-2",
    ]


CUSTOM_CUT_JOB: dict[str, Any] = {
    "method": {"name": "fcddt", "cut": "stem"},
    "model": {"import": "support.modules:Residual", "input_shape": [1, 28, 28], "classes": 10},
    "data": {"name": "mnist"},
}
CUSTOM_BLOCKS = (
    BlockReport("stem", (1, 28, 28), (8, 14, 14), 80, 500_000),
    BlockReport("body", (8, 14, 14), (), 4_000, 9_000_000),
    BlockReport("head", (8, 14, 14), (10,), 15_690, 31_000),
)


@pytest.mark.parametrize("objective", ["latency", "energy"])
def test_a_custom_module_is_planned_once_a_worker_has_described_it(objective: str):
    cloud = Measured(
        "cloud-1",
        "cloud",
        "cloud",
        flops=1e8,
        watts={"idle_w": 90.0, "core_w": 60.0, "byte_j": 1e-8},
        blocks=CUSTOM_BLOCKS,
    )
    world = fleet(cloud, Measured("fog-1", "fog", flops=5e10, blocks=CUSTOM_BLOCKS), edge(1), edge(2))
    world.submit(**CUSTOM_CUT_JOB, placement={"objective": objective, "tier": ["cloud", "fog"]})
    assert world.status()["plan"] is None
    world.run(4.0)
    status = world.status()
    assert status["state"] == "running"
    assert world.live_tasks()["trunk"] == "fog-1"
    assert status["plan"]["predicted"]["title"] == "cut after stem, trunk on fog-1"
    assert status["plan"]["runner_up"]["title"] == "cut after stem, trunk on cloud-1"
    assert status["plan"]["runner_up"]["step_s"] > status["plan"]["predicted"]["step_s"] > 0
    assert {world.nodes[f"pi-{n}"].incarnations["digits"] for n in (1, 2)} == {
        1
    }  # the cut is the job's own: nobody starts anew


@pytest.mark.parametrize(("kept_values", "fits"), [(10_000, True), (1_000_000, False)])
def test_a_front_that_is_measured_to_exceed_its_board_is_refused(kept_values: int, fits: bool):
    blocks = (replace(CUSTOM_BLOCKS[0], kept_values=kept_values), *CUSTOM_BLOCKS[1:])
    world = fleet(Measured("cloud-1", "cloud", "cloud", blocks=blocks), Measured("pi-1", memory_limit=400_000_000))
    spec = {"name": "digits", **CUSTOM_CUT_JOB}
    assert world.query(PlanJob(spec)).memory_bytes == {}
    if fits:
        assert 250e6 < world.query(PlanJob(spec, blocks)).memory_bytes["front"] < 260e6
    else:
        refusal = world.ask("job.plan", spec=spec, blocks=msgspec.to_builtins(blocks))
        assert "front needs 570 MB, largest free is 400 MB on pi-1" in refusal.error
    world.reply_body("job.submit", spec=spec)
    world.run(4.0)
    status = world.status()
    assert status["state"] == ("running" if fits else "failed")
    if fits:
        world.ask("job.cancel", job="digits")
        world.run(4.0)
        assert "front" in world.query(PlanJob(spec)).memory_bytes, "the earlier job's measurement serves"
    else:
        assert "pi-1: front needs about 570 MB, and memory_mb is 400; move the cut" in status["line"]


def test_an_undescribed_custom_module_is_placed_by_tier():
    world = fleet(Measured("cloud-1", "cloud", "cloud", flops=1e8), Measured("fog-1", "fog", flops=5e10), edge(1))
    world.submit(**CUSTOM_CUT_JOB, placement={})
    world.run(4.0)
    assert world.status()["state"] == "running"
    assert world.live_tasks()["trunk"] == "cloud-1"
    assert world.status()["plan"] is None


def test_the_plan_of_a_custom_module_counts_its_blocks():
    file = job(
        method={"name": "fcddt", "cut": "stem", "round_steps": 10},
        model=CUSTOM_CUT_JOB["model"],
        evaluation={"where": "none"},
    )
    (option,) = planner.requirement_options(file, 2, CUSTOM_BLOCKS)
    forward, trunk = option.cycle[:2]
    assert forward.flops == 500_000 * file.train.batch_size
    assert forward.bytes == file.train.batch_size * (4 * 8 * 14 * 14 + 1)
    assert trunk.flops == 3 * 9_031_000 * 2 * file.train.batch_size


def test_a_node_that_stays_better_for_the_hold_time_takes_over_the_trunk():
    world = fleet(Measured("cloud-1", "cloud", "cloud", flops=2e9), edge(1), edge(2))
    world.submit(**CUT_JOB, placement={"hold_s": 20.0, "tier": ["cloud"]})
    world.run(2.0)
    assert world.live_tasks()["trunk"] == "cloud-1"
    cut = world.status()["plan"]["predicted"]["settings"]["cut"]
    world.train()
    world.nodes["cloud-2"] = Measured("cloud-2", "cloud", "cloud", flops=1e11)
    world.boot("cloud-2")
    world.run(15.0)
    assert world.live_tasks()["trunk"] == "cloud-1"
    world.run(40.0)
    assert world.live_tasks()["trunk"] == "cloud-2"
    assert world.nodes["cloud-2"].jobs["digits"].spec["method"]["cut"] == cut
    world.run(12.0)
    assert world.status()["plan"]["predicted"]["places"] == {"trunk": "cloud-2"}
    assert world.status()["state"] == "running"


def test_a_better_node_that_refuses_takes_nothing_over():
    """A worse node does not take over in its place either."""
    world = fleet(
        Measured("cloud-1", "cloud", "cloud", flops=2e9),
        Measured("cloud-3", "cloud", "cloud", flops=1e8),
        edge(1),
        edge(2),
    )
    world.submit(**CUT_JOB, placement={"hold_s": 20.0, "tier": ["cloud"]})
    world.run(2.0)
    world.train()
    world.nodes["cloud-2"] = Measured(
        "cloud-2", "cloud", "cloud", flops=1e11, problems={"digits": ("memory_mb: too little",)}
    )
    world.boot("cloud-2")
    world.run(120.0)
    assert world.live_tasks()["trunk"] == "cloud-1"
    moves = [
        event["text"] for event in world.reply_body("job.logs", job="digits")["events"] if "better off" in event["text"]
    ]
    assert len(moves) == 1, "it was asked once"


def test_a_plan_survives_the_coordinator():
    world = fleet(
        Measured("cloud-1", "cloud", "cloud", flops=1e8), Measured("fog-1", "fog", flops=5e10), edge(1), edge(2)
    )
    world.submit(**CUT_JOB, placement={})
    world.run(2.0)
    before = world.status()["plan"], world.live_tasks()
    world.kill_core()
    world.start_core()
    world.run(3.0)
    assert (world.status()["plan"], world.live_tasks()) == before


def test_job_plan_changes_nothing_and_names_the_runner_up():
    world = fleet(
        Measured("cloud-1", "cloud", "cloud", flops=1e8), Measured("fog-1", "fog", flops=5e10), edge(1), edge(2)
    )
    spec = {"name": "digits", **CUT_JOB, "placement": {}}
    body = world.reply_body("job.plan", spec=spec)
    assert world.reply_body("job.list")["jobs"] == []
    assert body["choice"]["places"] == {"trunk": "fog-1"} and body["automatic"]
    assert {task["node"] for task in body["tasks"]} == {"fog-1", "pi-1", "pi-2"}
    assert body["runner_up"]["value"] >= body["choice"]["value"]
    naive = world.reply_body("job.plan", spec={**spec, "method": {"name": "fcddt", "cut": 1}, "placement": None})
    assert naive["choice"]["places"] == {"trunk": "cloud-1"} and not naive["automatic"]
    assert naive["runner_up"] is None, "a plan that the job does not allow is not a runner-up"
    assert naive["with_placement"]["step_s"] < naive["choice"]["step_s"]
    assert body["with_placement"] is None


def test_job_plan_names_nodes_that_nobody_has_heard_of():
    world = fleet(Measured("cloud-1", "cloud", "cloud", flops=1e10), edge(1), edge(2))
    body = world.reply_body(
        "job.plan", spec={"name": "digits", **CUT_JOB, "nodes": {"select": {"names": ["pi-1", "pi-99"]}}}
    )
    assert body["unknown"] == ["pi-99"]


def test_job_plan_is_refused_if_no_node_could_run_the_job():
    world = fleet(Measured("cloud-1", "cloud", "cloud", flops=1e8))
    reply = world.ask("job.plan", spec={"name": "digits", **CUT_JOB})
    assert (reply.exit_code, reply.error) == (4, "it could not run now: no node online that is of tier thing or edge")
    assert world.ask("job.plan", spec={"name": "digits", **CUT_JOB, "placement": {"objective": "speed"}}).exit_code == 2


def test_the_objective_is_seconds_by_default_and_joules_for_energy():
    cost = step_cost(Requirements(title="", cycle=(Phase("trunk", 1e10),)), {"trunk": [FAST]})
    assert objective_value(cost, PlacementSection()) == pytest.approx(cost.seconds)
    assert objective_value(cost, PlacementSection(objective="energy")) == pytest.approx(cost.joules)


def test_a_busy_cloud_is_not_waited_for_by_a_job_that_may_run_elsewhere():
    world = fleet(
        Measured("cloud-1", "cloud", "cloud", flops=1e10), Measured("fog-1", "fog", flops=5e9), edge(1), edge(2)
    )
    world.submit(nodes={"select": {"names": ["pi-1"]}})
    world.run(2.0)
    world.submit(name="second", **CUT_JOB, nodes={"select": {"names": ["pi-2"]}}, placement={})
    world.run(2.0)
    assert world.status("second")["state"] == "running"
    assert world.live_tasks("second")["trunk"] != "cloud-1"


def test_constraints_of_a_role_that_the_method_does_not_have_are_refused():
    file = job(placement={"roles": {"trunc": {"tier": ["cloud"]}}})
    with pytest.raises(ConfigError, match=r"placement\.roles\.trunc: .*trunk"):
        planner.check_plannable(file, METHODS["fcddt"])
