"""The oracle of a compressed star finds no violation under faults, and detects injected bugs."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from bench.attacks.coded import run_with_forged_updates
from msgspec.structs import replace

from fog_learning.compression import ops
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.receipts import ReceiptTracker
from fog_learning.core.arrays import PAYLOAD_TENSOR, Arrays
from fog_sim.faults import Fault, Schedule
from fog_testkit.campaigns import chaos
from support.few import tiered_cases

LOSSES = Schedule(
    [
        Fault(6.0, "lose_disk", "node-1", 1.0),
        Fault(9.0, "kill_worker", "node-2"),
        Fault(12.0, "lose_disk", "cloud-1", 1.0),
    ]
)


def violations(scenario: chaos.Scenario = chaos.CODED, schedule: Schedule = Schedule(), rounds: int = 6) -> str:
    return "; ".join(
        chaos.play(1, schedule, replace(scenario, job={**scenario.job, "train": {"rounds": rounds}}))[0].violations
    )


@pytest.mark.parametrize(
    "scenario",
    tiered_cases([chaos.CODED_LATE, chaos.CODED_AUTO, chaos.CODED, chaos.CODED_SAMPLED], 2, 2),
    ids=lambda scenario: scenario.name,
)
def test_the_oracle_finds_no_violation_when_disks_are_lost(scenario: chaos.Scenario):
    assert not violations(scenario, LOSSES, 12)


@pytest.mark.slow
def test_updates_lost_with_all_of_the_roots_checkpoints_are_reported():
    assert not violations(
        schedule=Schedule([Fault(17.0, "lose_disk", "cloud-2", 10.0), Fault(25.0, "lose_disk", "cloud-1", 4.0)]),
        rounds=20,
    )


BOTH_DISKS = [
    Fault(4.48, "stop", "node-1", 23.4),
    Fault(18.226, "lose_disk", "node-2", 18.363),
    Fault(23.631, "lose_disk", "cloud-1", 4.764),
]


@pytest.mark.parametrize("more", tiered_cases([[], [Fault(38.0, "kill_coordinator", "", 25.0)]], 1, 2), ids=len)
def test_the_history_is_that_of_the_model_after_the_root_and_its_replica_holder_lost_their_disks(more: list[Fault]):
    scenario = replace(chaos.CODED, job={**chaos.CODED.job, "train": {"rounds": 12}})
    assert chaos.play(3000013, Schedule([*BOTH_DISKS, *more]), scenario)[0].violations == ()


def test_the_oracle_detects_a_returned_update_that_is_not_added_to_the_residual(monkeypatch: pytest.MonkeyPatch):
    encode = Residual.encode

    def forgetful(*arguments: Any) -> Any:
        run = encode(*arguments)
        return replace(run, refs={name: ref for name, ref in run.refs.items() if not name.startswith("back")})

    monkeypatch.setattr(Residual, "encode", forgetful)
    assert "the test oracle is off" in violations()


def test_the_oracle_detects_an_update_that_is_neither_counted_nor_returned(monkeypatch: pytest.MonkeyPatch):
    encode = Residual.encode

    def trusting(residual: Residual, *arguments: Any) -> Any:
        for sent in residual.sent_updates:
            sent.status = "counted"
        return encode(residual, *arguments)

    monkeypatch.setattr(Residual, "encode", trusting)
    assert "neither counted nor returned" in violations()


def test_the_oracle_detects_a_lost_residual_that_is_not_reported(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(ReceiptTracker, "record_lost_residual", lambda *arguments: None)
    assert "0 lost residuals are named" in violations(schedule=Schedule(LOSSES.faults[:1]), rounds=12)


def test_the_oracle_detects_a_mean_that_is_off_by_one_in_a_hundred_thousand(monkeypatch: pytest.MonkeyPatch):
    accumulate = ops.accumulate

    def greedy(backend: Any, task: str, inputs: Any, numbers: Any) -> Any:
        inputs["add"]["a.weight"] *= 1.00001
        return accumulate(backend, task, inputs, numbers)

    monkeypatch.setattr(ops, "accumulate", greedy)
    assert "from the sum of the rounds' means" in violations()


def test_the_oracle_detects_a_trainer_whose_model_differs_from_the_roots(monkeypatch: pytest.MonkeyPatch):
    follow = ops._apply_changes

    def careless(form: Any, vector: Any, known: Any, changes: Any, numbers: Any) -> Any:
        return follow(form, vector * 1.001 if "digest" in numbers else vector, known, changes, numbers)

    monkeypatch.setattr(ops, "_apply_changes", careless)
    monkeypatch.setattr(
        ops, "digest_of", lambda *values: 1 + int(1e6 * abs(float(values[0].get("a.running_mean", [0])[0])))
    )
    assert "from a model that the root has not made" in violations()


@pytest.mark.parametrize("seed", tiered_cases([9, 0, 27, 7, 6], 1, 2))
def test_forged_updates_of_a_member_are_refused_or_counted_and_the_job_goes_on(seed: int):
    """With the first seed, an update that cannot be decoded arrives last under the rule `clipped`."""
    assert run_with_forged_updates(seed) == []


def test_a_bare_compressed_payload_has_a_four_byte_header():
    code = Arrays({PAYLOAD_TENSOR: np.arange(5, dtype=np.uint8)})
    assert len(code.encode()) == 9
    assert Arrays.decode(memoryview(code.encode()))[PAYLOAD_TENSOR].tolist() == [0, 1, 2, 3, 4]


@pytest.mark.slow
def test_a_trainer_that_lags_behind_asks_for_a_receipt_that_it_cannot_read():
    assert not chaos.play(97, Schedule([Fault(22.063, "lose_disk", "cloud-1", 16.74)]), chaos.CODED_LATE)[0].violations
