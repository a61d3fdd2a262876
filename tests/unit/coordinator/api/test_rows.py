"""How the coordinator reports rows that arrive during a job: the inputs of a plan, and the measured costs."""

from __future__ import annotations

from typing import Any, Final

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import Metrics, RoundRecord
from fog_common.wire.api.requests import PlanJob
from fog_common.wire.api.row_movement import RowCosts, RowMovementReport
from fog_common.wire.control.messages import Profile
from fog_common.wire.facts import NodeLink
from fog_coordinator.api.row_movement import row_movement_report
from support.stand_ins import CoordinatorWorld, FakeNode

JOB: Final[dict[str, Any]] = {
    "name": "digits",
    "method": {"name": "network_aware", "local_steps": 2},
    "model": {"name": "mlp"},
    "data": {"arrive": {"intervals": 20}},
    "privacy": {"share_samples": True},
    "nodes": {"select": {"names": ["pi-1", "pi-2"]}},
}


class Measured(FakeNode):
    @property
    def profile(self) -> Profile:
        return replace(super().profile, flops=1e6, op_s=1e-3, bandwidth_bytes_s=2e5)


def fleet() -> CoordinatorWorld:
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), Measured("pi-1"), FakeNode("pi-2"))
    world.run(1.0)
    return world


def test_a_dry_run_has_the_facts_for_a_plan_and_says_which_are_guessed():
    first, second = fleet().query(PlanJob(JOB)).rows
    assert (first.sharer.node, second.sharer.node) == ("pi-1", "pi-2")
    assert first.row_s > 100 * second.row_s > 0, "1 MFLOP/s against the guess for the tier"
    assert first.row_bytes == 64.0 and first.link == NodeLink(
        bandwidth_bytes_s=2e5, rtt_s=first.link.rtt_s, byte_j=first.link.byte_j
    )
    assert first.guessed == () and second.guessed == ("speed", "link")


def test_a_job_without_arriving_rows_has_no_row_facts():
    assert fleet().query(PlanJob({**JOB, "method": {"name": "fedavg"}, "data": {}})).rows == ()


def report_for(*rounds: Metrics) -> RowMovementReport | None:
    world = fleet()
    world.submit(**JOB)
    world.run(5.0)
    assert world.core is not None
    return row_movement_report(
        world.core.job_table["digits"].job,
        [RoundRecord(number, 1.0, numbers=metrics) for number, metrics in enumerate(rounds, 1)],
    )


def test_flows_and_costs_are_summed_and_compared_with_the_plan_of_the_same_rounds():
    spent = {
        "cost/processing": 4.0,
        "cost/sending": 0.5,
        "cost/discarding": 0.25,
        "rows_sent": 12.0,
        "rows_discarded": 1.0,
    }
    planned = {"plan/processing": 3.0, "plan/sending": 0.5, "plan/discarding": 0.0}
    moved = report_for(
        spent, {**spent, **planned, "rows/0.1": 10.0, "rows/1.0": 2.0}, {**spent, **planned, "rows/0.1": 12.0}
    )
    assert moved is not None
    assert [(flow.sender, flow.receiver, flow.rows) for flow in moved.flows] == [
        ("pi-1", "pi-2", 22),
        ("pi-2", "pi-1", 2),
    ]
    assert (moved.sent, moved.discarded, moved.since) == (36, 3, 3)
    assert moved.measured == RowCosts(processing=12.0, sending=1.5, discarding=0.75)
    assert moved.measured_since == RowCosts(processing=4.0, sending=0.5, discarding=0.25)
    assert moved.planned == RowCosts(processing=3.0, sending=0.5, discarding=0.0)


def test_a_job_without_row_metrics_has_no_row_movement_report():
    assert report_for({"loss": 1.0}) is None


@pytest.mark.parametrize("name", ["rows/0.7", "rows/x.1", "rows/0", "rows/0.1.2"])
def test_flows_of_unknown_slots_are_left_out(name: str):
    moved = report_for({"cost/processing": float("inf"), "rows_sent": -5.0, name: 3.0})
    assert moved is not None and moved.flows == () and (moved.measured.total, moved.sent) == (0.0, 0)
