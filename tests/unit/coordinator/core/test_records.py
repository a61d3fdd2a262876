"""An operator's record of a node takes precedence over what its agent announces."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.requests import ListNodes, ReadNode
from fog_common.wire.control.messages import Profile
from support.stand_ins import CoordinatorWorld, FakeNode

EDGE, CLOUD = NodeRecord("edge", "home"), NodeRecord("cloud", "cloud")
FLEET = {"cloud-1": CLOUD, "pi-1": EDGE, "pi-2": EDGE, "nd": EDGE}
JOB: dict[str, Any] = {"nodes": {"select": {"names": ["pi-1", "pi-2"]}}}


@dataclass
class Liar(FakeNode):
    """Announces whatever would win it a task."""

    says: dict[str, Any] = field(default_factory=dict)

    @property
    def profile(self) -> Profile:
        return replace(super().profile, **self.says)


def fleet(*others: FakeNode, **trust: Any) -> CoordinatorWorld:
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"), FakeNode("pi-2"), *others, **{"nodes": FLEET, **trust}
    )
    world.run(1.0)
    return world


def note(world: CoordinatorWorld, name: str) -> str:
    return world.query(ReadNode(name)).note


def test_a_node_that_calls_itself_cloud_is_not_given_the_server_on_a_drain():
    world = fleet(Liar("nd", says={"tier": "cloud", "flops": 1e300, "rtt_s": -1.0, "torch": True}))
    world.submit(**JOB)
    world.run(5.0)
    assert world.live_tasks()["server"] == "cloud-1"
    world.reply_body("node.drain", node="cloud-1")
    world.run(30.0)
    assert world.live_tasks()["server"] == "cloud-1"  # nobody else may aggregate
    assert "its agent announces tier cloud, but its record has edge" in note(world, "nd")
    assert any("no right to aggregate" in wait["what"] for wait in world.status()["waits"]), world.status()["waits"]
    world.reply_body("node.set", node="nd", rights=["aggregate"])
    world.run(30.0)
    assert world.live_tasks()["server"] == "nd"
    world.reply_body("node.drain", node="cloud-1", undo=True)
    world.reply_body("node.set", node="nd", without=["aggregate"])
    world.run(30.0)
    assert world.live_tasks()["server"] == "cloud-1"


def test_a_node_without_a_record_is_seen_and_gets_nothing_to_run_until_it_is_admitted():
    world = fleet(FakeNode("new"))
    assert "if it is yours: fogctl node set new --tier edge --site home" in note(world, "new")
    world.submit(nodes={"select": {"names": ["new"]}})
    world.run(5.0)
    assert (world.status()["state"], world.status()["why"]) == (
        "waiting_nodes",
        "new: no operator has admitted it (`fogctl node set`)",
    )
    refused = world.ask("node.set", node="new", tier="edge")
    assert (refused.exit_code, refused.error) == (2, "node 'new' has no record yet: pass --site, too")
    world.reply_body("node.set", node="new", tier="edge", site="home")
    world.run(5.0)
    assert world.status()["state"] == "running"
    assert note(world, "new") == ""


def test_a_job_that_names_a_node_does_not_admit_it_before_it_comes():
    world = fleet()
    world.submit(nodes={"select": {"names": ["pi-1", "later"]}})
    world.run(5.0)
    assert world.status()["why"] == "later: no operator has admitted it (`fogctl node set`)"


def test_a_record_outlives_the_coordinator_and_wins_over_its_file():
    world = fleet()
    world.reply_body("node.set", node="pi-1", tier="fog")
    world.reply_body("node.set", node="pi-7", tier="thing", site="hall", rights=["see_samples"])
    world.kill_core()
    world.start_core()
    world.run(2.0)
    assert world.query(ReadNode("pi-1")).tier == "fog"
    again = world.reply_body("node.set", node="pi-7")
    assert (again["tier"], again["site"], again["rights"], again["seen"]) == (
        "thing",
        "hall",
        ["hold_copies", "see_samples"],
        False,
    )


def test_a_node_at_another_site_than_its_record_says_gets_nothing_to_run():
    world = fleet(FakeNode("nd", "edge", "hall"))
    assert "its agent is at site hall, but its record has site home" in note(world, "nd")
    world.submit()
    world.run(5.0)
    assert "nd" not in world.live_tasks().values()
    world.reply_body("node.set", node="nd", site="hall")
    assert note(world, "nd") == ""


def test_checkpoint_replicas_go_only_to_nodes_with_the_right_to_hold_them():
    world = fleet(nodes={**FLEET, "pi-1": replace(EDGE, rights=())})
    world.submit(**JOB)
    world.run(10.0)
    assert world.core is not None
    assert world.core.job_table["digits"].job.replica_holders["server"] == "pi-2"


def test_samples_go_to_nodes_that_may_see_them():
    job = {"method": {"name": "centralized"}, "privacy": {"share_samples": True}, **JOB}
    blind = replace(CLOUD, rights=("aggregate", "hold_copies"))
    world = fleet(nodes={**FLEET, "cloud-1": blind})
    world.submit(**job)
    world.run(5.0)
    assert "cloud-1: has no right to see_samples" in world.status()["why"]
    world.reply_body("node.set", node="cloud-1", rights=["see_samples"])
    world.run(10.0)
    assert world.live_tasks()["center"] == "cloud-1"
    assert world.core is not None
    assert "center" not in world.core.job_table["digits"].job.replica_holders  # its checkpoints hold the samples


def test_an_open_fleet_trusts_what_its_nodes_announce():
    world = fleet(FakeNode("nd", "cloud", "cloud"), nodes=None)
    assert {node.node: (node.tier, node.note) for node in world.query(ListNodes()).nodes}["nd"] == ("cloud", "")
    assert "nodes" in world.reply_body("ping")["open"]
    world.submit(**JOB)
    world.run(5.0)
    world.reply_body("node.drain", node="cloud-1")
    world.run(30.0)
    assert world.live_tasks()["server"] == "nd"


@pytest.mark.parametrize(
    ("announced", "expected"),
    [
        ({"flops": 1e300}, {"flops": 4e12}),
        ({"flops": -1.0, "rtt_s": -1.0}, {"flops": None, "rtt_s": None}),
        (
            {"rtt_s": float("nan"), "idle_w": float("-inf"), "byte_j": -1e-9},
            {"rtt_s": None, "idle_w": None, "byte_j": None},
        ),
        ({"flops": 2e11, "rtt_s": 0.0}, {"flops": 2e11, "rtt_s": 0.0}),
        ({"bandwidth_bytes_s": 1e300}, {"bandwidth_bytes_s": 12.5e9}),
    ],
)
def test_impossible_announced_values_are_clamped_or_ignored(announced: dict[str, Any], expected: dict[str, Any]):
    world = fleet(Liar("nd", says=announced))
    assert world.core is not None
    node = world.core.node_table.get("nd")
    assert node is not None
    assert {name: getattr(node.facts, name) for name in expected} == expected


def test_an_infinite_free_memory_gauge_is_ignored():
    world = fleet(FakeNode("nd"))
    assert world.core is not None
    node = world.core.node_table.get("nd")
    assert node is not None
    before = node.free_bytes
    node.gauges = {"memory_free_bytes": float("inf")}
    assert node.free_bytes == before
