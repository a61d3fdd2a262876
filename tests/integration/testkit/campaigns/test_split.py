"""The fault campaign against a split model: a few of its schedules pass, and its oracles detect injected defects."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from fog_coordinator.serving import segment_nodes
from fog_coordinator.serving.split_choice import CutChooser
from fog_learning.methods.serve.block_loader import BlockLoader
from fog_learning.methods.serve.chains import RouteTable
from fog_learning.serving.runtime import block_ops
from fog_sim.faults import Fault, Schedule
from fog_testkit.campaigns import chaos, serving, split_serving
from support.few import tiered_cases


def in_the_order_of_ending(outputs: list[str], last: dict[str, Any], exits: list[Any]) -> list[Any]:
    return [np.concatenate([*(scores for _, scores in exits), *last.values()])]


CUT_OFF = Schedule([Fault(8.0, "black_hole", node, 20.0) for node in split_serving.HELPERS])
DEFECTS: dict[str, tuple[int, Schedule, Callable[[pytest.MonkeyPatch], None]]] = {
    "a wrong answer": (
        6,
        Schedule(),
        lambda patch: patch.setattr(block_ops, "with_exited_rows", in_the_order_of_ending),
    ),
    "against its policy": (5, Schedule(), lambda patch: patch.setattr(segment_nodes, "request_refusal", lambda *_: "")),
    "an error without a cause": (8, CUT_OFF, lambda patch: patch.setattr(RouteTable, "timeout_s", lambda *_: 100.0)),
    "has loaded": (3, Schedule(), lambda patch: patch.setattr(BlockLoader, "_drop_unneeded", lambda *_: None)),
    "is out of date": (1, Schedule(), lambda patch: patch.setattr(CutChooser, "_published_state", lambda _: None)),
}


@pytest.mark.parametrize("seed", tiered_cases([79, 9, 30, 67, 210, 1036], 1, 1))
@pytest.mark.slow
def test_a_split_model_serves_and_rolls_out_under_faults(seed: int):
    (outcome,) = chaos.serving_campaign(seed, 1, split_serving.NAME)
    assert outcome.violations == () and outcome.requests[1] > 100


@pytest.mark.slow
@pytest.mark.parametrize("violation", DEFECTS)
def test_the_split_serving_oracles_detect_each_injected_defect(violation: str, monkeypatch: pytest.MonkeyPatch):
    seed, schedule, defect = DEFECTS[violation]
    defect(monkeypatch)
    monkeypatch.setattr(serving, "LIMIT_S", 120.0 if violation == "has loaded" else 30.0)
    assert violation in str(split_serving.SplitServingRun(seed, schedule).run().violations)


CASES: dict[str, tuple[int, list[Fault]]] = {
    "a helper is taken over before its entries": (401, [Fault(22.414, "slow", "cloud-2", 4.678)]),
    "an operator rolls out while nodes are taken over": (
        77100003,
        [Fault(55.032, "drain", "edge-2", 2.474), Fault(18.805, "kill_coordinator", "", 11.044)],
    ),
    "an older journal comes while entries switch": (
        2000007,
        [Fault(35.363, "drain", "cloud-2", 18.601), Fault(22.782, "kill_coordinator", "", 18.781)],
    ),
    "an entry lacks its fallback while the coordinator is dead": (
        2000018,
        [
            Fault(3.039, "kill_coordinator", "", 11.321),
            Fault(6.561, "cut_site", "hub", 11.52),
            Fault(12.416, "kill_coordinator", "", 24.936),
        ],
    ),
    "the same in a storm": (
        110,
        [
            *(
                Fault(0.1, "kill_worker", "thing-4"),
                Fault(1.229, "kill_coordinator", "", 22.393),
                Fault(3.915, "cut_site", "hub", 14.181),
            ),
            *(
                Fault(5.898, "power_loss", "fog-1", 9.292),
                Fault(7.209, "restart_broker", "", 17.685),
                Fault(11.868, "kill_worker", "cloud-1"),
            ),
        ],
    ),
}
"""The seed chooses the cut, the rollouts and the time at which the journal is lost."""


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_no_request_fails_without_a_cause(case: str):
    seed, faults = CASES[case]
    assert split_serving.SplitServingRun(seed, Schedule(faults)).run().violations == ()
