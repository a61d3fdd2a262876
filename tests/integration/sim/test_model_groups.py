"""The section `models`: which slot has which model, from the job file to the ops."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared.policy import Policy
from fog_common.errors import ConfigError
from fog_common.runtime.machine import Peer
from fog_common.wire import tensors
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.control.table_delta import encode_delta, expand_table
from fog_lab.papers.fixed_fleet import FixedFleet, star_tasks
from fog_learning.job.sections import job_spec
from fog_learning.models.groups import MODEL_GROUP_PARAM, check_groups_match_fleet
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_learning.validation.startable import check_startable
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from support.loners import loners, spec  # noqa: F401

pytestmark = pytest.mark.usefixtures("loners")
PLACES = [
    NodeSpec("a", "edge", "home"),
    NodeSpec("b", "thing", "hall"),
    NodeSpec("c", "thing", "home"),
    NodeSpec("d", "edge", "home"),
]
GAIT = {"import": "support.own_models:Gait"}


def group(hidden: int, **select: Any) -> dict[str, Any]:
    return {"select": select, "model": {"name": "mlp", "hidden": [hidden]}}


def widths(world: Simulation) -> dict[str, int]:
    """Node -> width of the model in the state of its task."""
    found = {}
    for name, node in world.nodes.items():
        host = node.workers["alone"].core.host if "alone" in node.workers else None
        for task in host._host_state.tasks.values() if host is not None else ():
            if (weights := getattr(task.machine, "weights", None)) is not None:
                found[name] = next(iter(host.refs.value(task.peer.task, weights).values())).shape[0]
    return found


def start_job(models: dict[str, Any], **more: Any) -> Simulation:
    world = Simulation(PLACES, chaos.SLOW, torch_backend, seed=1)
    world.submit(spec(10_000, models=models, **more))
    world.kernel.run(world.kernel.now + 5.0)
    return world


def test_a_node_has_the_model_of_the_first_group_that_selects_it():
    world = start_job(
        {"hall": group(3, site=["hall"]), "things": group(5, tier=["thing"]), "last": group(7, slots=[3])}
    )
    assert widths(world) == {"a": 8, "b": 3, "c": 5, "d": 7}


def test_a_slot_keeps_its_model_when_it_moves_to_another_node():
    world = Simulation(PLACES[:2], chaos.SLOW, torch_backend, seed=1, rules=replace(chaos.Rules(), orphan_after_s=1.0))
    world.submit(spec(10_000, models={"hall": group(3, site=["hall"])}))
    world.inject(Schedule([Fault(4.0, "leave", "b"), Fault(5.0, "join", "e")]))
    while "e" not in widths(world):
        assert world.kernel.now < 120
        world.kernel.run(world.kernel.now + 1.0)
    assert widths(world)["e"] == 3


def test_a_group_without_a_node_makes_the_job_wait_until_one_joins():
    world = start_job({"new": group(3, names=["e"])})
    assert "models.new.select selects none of the job's nodes (a, b, c, d)" in world.status("alone")["line"]
    world.inject(Schedule([Fault(0.0, "join", "e")]))
    world.kernel.run(world.kernel.now + 6.0)
    assert widths(world) == {"a": 8, "b": 8, "c": 8, "d": 8, "e": 3}


def test_a_node_needs_the_memory_of_its_own_model():
    line = start_job({"huge": group(20_000_000, names=["c"])}).status("alone")["line"]
    assert line.startswith("queued: loner needs") and line.endswith(" on c")


def test_ops_in_a_fixed_fleet_cost_what_the_model_of_their_slot_costs():
    job = spec(models={"wide": group(8000, slots=[1])})
    joules = FixedFleet(job, star_tasks(job, 3)).run().op_joules
    assert joules["loner-0"] == joules["loner-2"] < joules["loner-1"] / 2


def test_a_node_tries_only_its_own_model_and_must_allow_its_code():
    job = job_from(
        spec(models={"own": {"select": {"slots": [1]}, "model": GAIT}}, data={"name": "diabetes"}, loss="mse")
    )
    opened = partial(TorchBackend, job, {"loner-1": 1}, 2)
    assert opened(groups=[""]).preflight() == []
    assert "may not be imported" in opened(groups=["own"]).preflight()[0]
    assert "may not be imported" in opened().preflight()[0]
    with pytest.raises(Exception, match="may not be imported"):
        opened(groups=[""]).run("init", "loner-1", {}, {MODEL_GROUP_PARAM: "own"})
    allowed = opened(groups=["own"], allow_models=["support.own_models"])
    assert allowed.preflight() == [] and allowed.layout == ""
    assert (
        "layers.0.weight"
        in tensors.unpack(allowed.encode(allowed.run("init", "loner-1", {}, {MODEL_GROUP_PARAM: "own"})[0]["weights"]))[
            0
        ]
    )


def test_a_policy_refuses_the_shipped_module_of_the_nodes_group():
    module = {"name": "gait", "version": 1, "file": {"digest": "0" * 64, "size_bytes": 1}, "factory": "Gait"}
    job = spec(models={"own": {"select": {"slots": [1]}, "model": {"module": module}}})
    peers = (
        Peer("loner-0", "loner", 0, "a", "home", "edge"),
        Peer("loner-1", "loner", 1, "b", "home", "edge", model="own"),
    )
    desired = DesiredJob("alone", job, Placement("alone", 1, "", peers))
    assert Policy().refusal("a", desired) is None
    assert "gait" in Policy().refusal("b", desired)


def test_a_delta_encoded_table_carries_the_model_groups():
    peers = tuple(
        Peer(f"loner-{slot}", "loner", slot, f"n{slot}", "home", "edge", model="odd" if slot % 2 else UNSET)
        for slot in range(4)
    )
    table = Placement("alone", 1, "", peers)
    assert (
        expand_table(DesiredJob("alone", {}, replace(table, tasks=()), delta=encode_delta(None, table)), None).placement
        == table
    )


@pytest.mark.parametrize("select", [{"slots": [2]}, {"labels": {"kind": "camera"}}])
def test_a_fleet_that_is_made_for_the_job_refuses_a_group_that_it_cannot_fill(select: dict[str, Any]):
    with pytest.raises(ConfigError, match=r"models\.g\.select: this fleet has no such node"):
        check_groups_match_fleet(
            job_from(spec(models={"g": group(3, **select)})), {"a": ("edge", "home"), "b": ("edge", "home")}
        )


def test_the_spec_of_a_job_without_groups_has_no_models_section():
    assert "models" not in job_spec(job_from(spec()))


@pytest.mark.parametrize(
    ("more", "text"),
    [
        ({"method": {"name": "fedavg"}}, "models: method fedavg needs the same model on all nodes"),
        ({"models": {}}, "models: it names no group"),
        ({"models": {"g": group(3)}}, "models.g.select: it selects all nodes"),
        ({"nodes": {"count": 1}}, "models.g.select.slots: 1, but the job's 1 nodes have the slots 0 to 0"),
        (
            {"nodes": {"select": {"names": ["a"]}}, "models": {"g": group(3, names=["z"])}},
            "z is not among nodes.select.names",
        ),
        (
            {"models": {"g": {"select": {"slots": [0]}, "model": {"name": "mlp", "classes": 3}}}},
            "models.g.model.classes: all models have the same",
        ),
        (
            {"models": {"g": {"select": {"slots": [0]}, "model": {"name": "mlp", "depth": 3}}}},
            "models.g.model.depth is unknown",
        ),
        ({"models": {"g": {"select": {"slots": [0]}, "model": {"name": "lenet5"}}}}, "models.g.model: "),
        ({"model": {"name": "mlp", "weights": "w"}}, "model.weights: it needs one model on all nodes"),
    ],
)
def test_groups_that_cannot_work_are_refused(more: dict[str, Any], text: str):
    with pytest.raises(ConfigError, match=text):
        check_startable(job_from(spec(models={"g": group(3, slots=[1])}) | more))
