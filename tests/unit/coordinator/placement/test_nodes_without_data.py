"""A node that lacks a job's data set gets no slot, if other nodes have announced it."""

from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from fog_common.wire.api.requests import ReadContents, SubmitJob
from fog_common.wire.control.messages import Profile
from fog_common.wire.data.contents import DatasetContents
from support.stand_ins import CoordinatorWorld, FakeNode


@dataclass
class DataNode(FakeNode):
    datasets: tuple[str, ...] = ()

    @property
    def profile(self) -> Profile:
        contents = tuple(DatasetContents(name, rows=100) for name in self.datasets)
        return replace(super().profile, datasets=self.datasets, contents=contents)


@pytest.fixture
def world() -> CoordinatorWorld:
    world = CoordinatorWorld(
        DataNode("cloud-1", "cloud"),
        DataNode("pi-1", datasets=("pump", "washers")),
        DataNode("pi-2"),
        DataNode("pi-3", datasets=("pump",)),
    )
    world.run(1.0)
    return world


def submit(world, name, **sections):
    spec = {
        "name": "job",
        "method": {"name": "fedavg"},
        "model": {"name": "mlp", "input_shape": [2], "classes": 2},
        "data": {"name": name, "local": True},
        "evaluation": {"where": "federated"},
    }
    world.query(SubmitJob(spec | sections))
    world.run(30.0)
    return world.core.job_table["job"].job


def test_only_the_nodes_with_the_data_set_train_and_the_others_do_not_join_later(world):
    job = submit(world, "pump")
    assert job.roster == ["pi-1", "pi-3"]
    assert "pi-2" not in job.participants()


def test_a_job_that_waits_for_more_nodes_names_those_without_its_data(world):
    assert submit(world, "pump", nodes={"count": 3}).reason.endswith("no data set pump on pi-2")


def test_no_node_is_left_out_if_none_has_announced_the_data_set(world):
    assert submit(world, "unannounced").roster == ["pi-1", "pi-2", "pi-3"]


def test_a_node_that_the_job_names_is_not_left_out(world):
    assert submit(world, "pump", nodes={"select": {"names": ["pi-1", "pi-2"]}}).roster == ["pi-1", "pi-2"]


def test_one_request_gives_what_all_nodes_say_of_a_data_set(world):
    pump = (DatasetContents("pump", rows=100),)
    assert world.query(ReadContents("pump")).contents == {"pi-1": pump, "pi-3": pump}
