"""If a job moves rows, its table carries each node's terms, and plan and status name the refused pairs."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.requests import PlanJob
from fog_common.wire.control.messages import Profile
from fog_common.wire.data.consent import NodeAllowList, RowPolicies, RowPolicy, RowTerms
from support.stand_ins import CoordinatorWorld, FakeNode

JOB: Final[dict[str, Any]] = {
    "name": "digits",
    "method": {"name": "network_aware", "local_steps": 2},
    "model": {"name": "mlp"},
    "data": {"arrive": {"intervals": 20}},
    "privacy": {"share_samples": True},
    "nodes": {"select": {"names": ["pi-1", "pi-2", "pi-3"]}},
}


@dataclass
class Owner(FakeNode):
    rows: RowPolicies = field(default_factory=RowPolicies)

    @property
    def profile(self) -> Profile:
        return replace(super().profile, rows=self.rows)


def fleet(rows: RowPolicies = RowPolicies()) -> CoordinatorWorld:
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"), Owner("pi-1", rows=rows), FakeNode("pi-2"), FakeNode("pi-3")
    )
    world.run(1.0)
    return world


def terms(world: CoordinatorWorld) -> dict[str, RowTerms]:
    assert world.core is not None
    return world.core.job_table["digits"].job.placement({}).terms


def refused_pairs(body: DryRun) -> list[tuple[str, tuple[str, ...], int]]:
    return [(entry.sender, entry.receivers, entry.count) for entry in body.rows_stay]


def test_a_policy_for_the_jobs_data_set_is_in_the_plan_the_table_and_the_status():
    closed = NodeAllowList(nodes=("pi-2",))
    world = fleet(
        RowPolicies(
            rows_to=closed, datasets={"digits": RowPolicy(rows_from=closed), "gait": RowPolicy(rows_to=NodeAllowList())}
        )
    )
    planned = world.query(PlanJob(JOB))
    assert refused_pairs(planned) == [("pi-1", ("pi-3",), 1), ("pi-3", ("pi-1",), 1)]
    assert ["rows_to" in entry.why for entry in planned.rows_stay] == [True, False]
    world.submit(**JOB)
    world.run(5.0)
    assert world.status()["state"] == "running"
    assert terms(world) == {"pi-1": RowTerms(closed, closed)}
    assert [entry["sender"] for entry in world.status()["rows_stay"]] == ["pi-1", "pi-3"]


def test_a_right_that_is_withdrawn_reaches_the_nodes_of_a_running_job():
    world = fleet()
    world.submit(**JOB)
    world.run(5.0)
    view, live = world.status()["view"], world.live_tasks()
    assert terms(world) == {} and world.status()["rows_stay"] == []
    world.reply_body("node.set", node="pi-2", tier="edge", site="home", rights=["hold_copies"])
    world.run(5.0)
    assert terms(world) == {"pi-2": RowTerms(sees=False)} and world.status()["view"] == view + 1
    assert [(entry["sender"], entry["receivers"]) for entry in world.status()["rows_stay"]] == [
        ("pi-1", ["pi-2"]),
        ("pi-3", ["pi-2"]),
    ]
    assert world.live_tasks() == live, "a refused pair moves no task"


def test_rows_that_may_not_go_to_their_recipient_are_named_in_the_plan():
    world = fleet(RowPolicies(rows_to=NodeAllowList(nodes=("pi-2",))))
    shared = {**JOB, "method": {"name": "fedavg"}, "data": {"shared": {"part": 0.1}}}
    assert refused_pairs(world.query(PlanJob(shared))) == [("pi-1", ("cloud-1", "pi-3"), 2)]


def test_jobs_that_move_no_rows_have_no_row_terms():
    world = fleet(RowPolicies(rows_to=NodeAllowList()))
    world.submit(**{**JOB, "method": {"name": "fedavg"}, "data": {}})
    world.run(5.0)
    assert terms(world) == {} and world.status()["rows_stay"] == []


def test_the_row_terms_of_an_offline_node_survive_a_lost_journal():
    world = fleet(RowPolicies(rows_from=NodeAllowList()))
    world.submit(**JOB)
    world.run(5.0)
    world.kill("pi-1")
    world.run(20.0)
    world.kill_core()
    world.journal_rows = {}
    world.start_core()
    world.run(15.0)
    assert world.status()["state"] == "running"
    assert terms(world) == {"pi-1": RowTerms(rows_from=NodeAllowList())}
