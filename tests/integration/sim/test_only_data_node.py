"""Where only one node has the data, a model that trains without torch is combined there."""

import pytest
from msgspec.structs import replace

from fog_coordinator.placement.eligible import memory_needs_by_role
from fog_learning.core.registry import method_of
from fog_learning.training.backends.sums import SumsBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos

RIDGE = {
    "name": "j",
    "method": {"name": "fedavg"},
    "model": {"name": "ridge"},
    "data": {"name": "diabetes"},
    "loss": "mse",
    "evaluation": {"where": "federated"},
    "nodes": {"select": {"names": ["node-1"]}},
}


def nodes_of(world):
    job = world.coordinator.core.job_table["j"].job
    return {each.node for each in job.assignments} | {*job.replica_holders.values()}


@pytest.mark.parametrize(
    ("sections", "expected"),
    [
        ({}, {"node-1"}),
        ({"evaluation": {"where": "central"}}, {"node-1"}),
        ({"placement": {"tier": ["cloud"]}}, {"node-1", "cloud-1"}),
        ({"nodes": {}}, {"node-1", "node-2", "cloud-1"}),
    ],
    ids=["default", "central evaluation", "placement", "two nodes"],
)
def test_the_sums_of_one_node_stay_there_unless_the_job_places_its_server(sections, expected):
    world = Simulation(2, chaos.SLOW, torch_backend, seed=1)
    status = world.run(world.submit(RIDGE | sections), 600.0)
    assert (status["state"], nodes_of(world)) == ("finished", expected)


def test_the_cloud_combines_if_it_has_the_test_set():
    world = Simulation(2, chaos.SLOW, torch_backend, seed=1)
    cloud = world.nodes["cloud-1"]
    cloud.profile = replace(cloud.profile, datasets=("diabetes",))
    status = world.run(world.submit(RIDGE | {"evaluation": {"where": "central"}}), 600.0)
    assert (status["state"], nodes_of(world)) == ("finished", {"node-1", "cloud-1"})


def test_the_cloud_combines_if_the_node_has_memory_only_for_training():
    world, file = Simulation(2, chaos.SLOW, torch_backend, seed=1), job_from(RIDGE)
    node = world.nodes["node-1"]
    node.profile = replace(node.profile, memory_free_bytes=memory_needs_by_role(file, method_of(file))["trainer"] + 1)
    status = world.run(world.submit(RIDGE), 600.0)
    assert (status["state"], nodes_of(world)) == ("finished", {"node-1", "cloud-1"})


def test_the_server_waits_with_the_data_while_the_node_is_off(monkeypatch):
    world = Simulation(2, chaos.SLOW, torch_backend, seed=1)
    train, faults = SumsBackend._train, [Fault(0.0, "power_loss", "node-1", 200.0)]

    def train_and_die(*arguments):
        if faults:
            world.inject(Schedule([faults.pop()]))
        return train(*arguments)

    monkeypatch.setattr(SumsBackend, "_train", train_and_die)
    status = world.run(world.submit(RIDGE), 900.0)
    assert (status["state"], nodes_of(world)) == ("finished", {"node-1"})
