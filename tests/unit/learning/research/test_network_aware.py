"""What the server makes of the numbers that trainers measured."""

from __future__ import annotations

from fog_common.runtime.machine import Numbers
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.offload.movement.costs import MOST
from fog_learning.protocols.star.tally import Counted
from fog_learning.research.network_aware.machines import summed


def of(slot: int, numbers: Numbers) -> Counted:
    return Counted(Slots.of(slot), 10, numbers)


def test_a_trainer_tells_the_flows_of_its_own_rows_only():
    sums = summed([of(0, {"loss": 1.0, "cost": 2.0, "rows/1": 5.0}), of(1, {"cost": 3.0, "rows/0.2": 7.0, "rows/2": float("nan")})])
    assert sums == {"cost": 5.0, "rows/0.1": 5.0}


def test_a_round_tells_the_largest_flows():
    sums = summed([of(0, {f"rows/{to}": float(to) for to in range(1, 2 * MOST)})])
    assert len(sums) == MOST and "rows/0.1" not in sums and f"rows/0.{2 * MOST - 1}" in sums
