"""How the server sums the metrics that trainers report."""

from __future__ import annotations

from fog_common.runtime.machine import Metrics
from fog_common.wire.control.slots import Slots
from fog_learning.methods.network_aware.machines import sum_trainer_metrics
from fog_learning.protocols.offload.movement.costs import MAX_REPORTED_FLOWS
from fog_learning.protocols.star.tally import ReceivedUpdate


def update_from(slot: int, metrics: Metrics) -> ReceivedUpdate:
    return ReceivedUpdate(Slots.of(slot), 10, metrics)


def test_a_trainer_can_report_only_the_flows_of_its_own_rows():
    sums = sum_trainer_metrics(
        [
            update_from(0, {"loss": 1.0, "cost": 2.0, "rows/1": 5.0}),
            update_from(1, {"cost": 3.0, "rows/0.2": 7.0, "rows/2": float("nan")}),
        ]
    )
    assert sums == {"cost": 5.0, "rows/0.1": 5.0}


def test_a_round_reports_only_the_largest_flows():
    sums = sum_trainer_metrics([update_from(0, {f"rows/{to}": float(to) for to in range(1, 2 * MAX_REPORTED_FLOWS)})])
    assert len(sums) == MAX_REPORTED_FLOWS and "rows/0.1" not in sums and f"rows/0.{2 * MAX_REPORTED_FLOWS - 1}" in sums
