"""The campaigns' own checks: what they call a violation, and how a recovery is measured."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from bench.chaos import truth
from bench.chaos.kinds import cases
from bench.chaos.watch import CheckpointWatcher, ClosedRound, recovery_metrics
from blake3 import blake3
from msgspec.structs import replace

from fog_common.system.durable_files import write_durably
from fog_learning.validation.job_reader import job_from
from fog_sim.faults import FLEET_FAULTS, NODE_FAULTS, Fault, Schedule
from fog_sim.shape import flat_fleet
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.base import StarOracle, TreeOracle, Verdict
from fog_testkit.campaigns.oracles.sampling import sampling_violations
from fog_testkit.standins import shares_ops
from fog_testkit.standins.integers import examples
from fog_testkit.standins.opening import standin_backend

SHORT = replace(chaos.STAR, job={**chaos.JOB, "train": {"rounds": 4}}, nodes=tuple(flat_fleet(3)), slots=3)
SLOTS = range(3)


def history(*rounds: tuple[int, float, int]) -> list[dict[str, float]]:
    return [{"round": number, "examples": examples, "updates": updates} for number, examples, updates in rounds]


def test_the_expected_weights_match_those_of_a_simulated_run():
    _, weights = chaos.play(1, Schedule(), SHORT)
    members = [(number, (0, 1, 2)) for number in range(1, 5)]
    assert truth.expected_digest(members) == blake3(weights).hexdigest()
    status = {
        "history": history(*((number, 33.0, 3) for number in range(1, 5))),
        "digest": truth.expected_digest(members),
    }
    assert truth.star_violations(status, 4, SLOTS) == []
    assert truth.has_all_updates(status, SLOTS)


def test_a_round_without_one_slot_gives_other_weights_and_is_no_violation():
    members = [(1, (0, 1, 2)), (2, (0, 2))]
    status = {"history": history((1, 33.0, 3), (2, 22.0, 2)), "digest": truth.expected_digest(members)}
    assert truth.star_violations(status, 2, SLOTS) == []
    assert not truth.has_all_updates(status, SLOTS)
    assert truth.star_violations(
        {**status, "digest": truth.expected_digest([(1, (0, 1, 2)), (2, (0, 1, 2))])}, 2, SLOTS
    )


def test_the_mean_of_a_tree_is_taken_cluster_by_cluster():
    value, n = truth.expected_mean(5, 1, (0, 1, 2), ((0, 1), 2))
    cluster = (10 * (5 + 1001) + 11 * (5 + 2001)) // 21
    assert (value, n) == ((21 * cluster + 12 * (5 + 3001)) // 33, 33)
    assert truth.expected_mean(5, 1, (2,), ((0, 1), 2)) == (5 + 3001, 12), "an empty cluster counts nothing"


@pytest.mark.parametrize(
    "record",
    [(1, 20.0, 2), (1, 43.0, 4), (1, 33.0, 2), (2, 33.0, 3)],
    ids=["a slot twice", "more than all", "sum and number disagree", "round 1 is missing"],
)
def test_an_impossible_round_record_is_a_violation(record: tuple[int, float, int]):
    status = {"history": history(record), "digest": truth.expected_digest([(1, (0, 1, 2))])}
    assert truth.star_violations(status, 1, SLOTS)


def test_recovery_time_is_the_longest_gap_between_rounds_minus_a_normal_round():
    before = [ClosedRound(float(number), number, "cloud-1") for number in range(1, 5)]
    measured = recovery_metrics(
        [*before, ClosedRound(4.9, 5, "cloud-1"), ClosedRound(12.0, 6, "agent-1"), ClosedRound(13.0, 7, "agent-1")],
        4.5,
        20.0,
    )
    assert measured is not None
    assert (measured.recover_s, measured.repeated_rounds, measured.round_s) == (pytest.approx(6.1), 0, 1.0)
    again = recovery_metrics([*before, ClosedRound(9.0, 4, "agent-1"), ClosedRound(10.0, 5, "agent-1")], 4.5, 20.0)
    assert again is not None
    assert (again.recover_s, again.repeated_rounds) == (pytest.approx(3.5), 1)
    assert recovery_metrics(before, 4.5, 20.0) is None


def test_a_replica_of_a_checkpoint_does_not_count_as_a_round(tmp_path: Path):
    folders = {node: tmp_path / node for node in ("cloud-1", "agent-1")}
    with CheckpointWatcher(folders) as watch:
        for node, label, content in (
            ("cloud-1", 1, b"one"),
            ("agent-1", 1, b"one"),
            ("agent-1", 2, b"two"),
            ("agent-1", 3, b""),
        ):
            folders[node].mkdir(exist_ok=True)
            write_durably(folders[node] / f"{label}.{'save' if content else 'replica'}", content)
    assert sorted((closing.round, closing.node) for closing in watch.closed_rounds) in (
        [(1, "agent-1"), (2, "agent-1")],
        [(1, "cloud-1"), (2, "agent-1")],
    )
    assert watch.round == 2


def test_the_cases_cover_every_kind_of_fault_and_are_deterministic():
    kinds = {fault.kind for case in cases(0) for fault in case.schedule.faults}
    assert kinds == {*NODE_FAULTS, *FLEET_FAULTS}
    assert cases(3) == cases(3)
    assert all(
        isinstance(fault, Fault) and (fault.node or fault.kind in (*FLEET_FAULTS, "clock_ahead", "clock_behind"))
        for case in cases(1)
        for fault in case.schedule.faults
    )


def test_an_invalid_coordinator_state_is_a_violation_with_a_trace_of_its_events():
    world = Simulation(3, chaos.SLOW, standin_backend)
    job = world.submit(SHORT.job)
    inspector = chaos.Inspector(world, job, SHORT.max_bytes)
    world.kernel.run(world.kernel.now + 3.0)
    inspector.inspect()
    assert not inspector.coordinator_violations
    assert world.coordinator.core is not None
    world.coordinator.core.job_table[job].job.assignments[0].live_since_view = 99
    inspector.inspect()
    inspector.inspect()
    (found,) = inspector.coordinator_violations.values()
    assert found.startswith("coordinator at 6.0 s: chaos (running, view") and "is live since view 99" in found
    trace = inspector.debug_trace()
    assert any(line.startswith("coordinator ") and "submit" in line for line in trace)
    assert any(line.startswith("node-1 ") for line in trace)
    world.coordinator.core = None
    inspector.inspect()
    assert not any(line.startswith("coordinator ") for line in inspector.debug_trace())


# -- the oracles of the simulated campaign ------------------------------------------------------------


class Star:
    """A star of three slots by hand, on the oracle's ops."""

    def __init__(self) -> None:
        job = job_from(SHORT.job)
        self.oracle = StarOracle(job, {f"trainer-{slot}": slot for slot in range(3)}, 3)
        self.weights = self.oracle.run("init", "server", {}, {})[0]["weights"]
        self.history: list[dict[str, float]] = []

    def update(self, slot: int, number: int) -> Any:
        return self.oracle.run("train", f"trainer-{slot}", {"weights": self.weights}, {"round": number})[0]["weights"]

    def close(self, number: int, updates: list[tuple[int, Any]], reported: int | None = None) -> None:
        total = None
        for slot, update in updates:
            total = self.oracle.run("accumulate", "server", {"sum": total, "add": update}, {"n": examples(slot)})[0][
                "sum"
            ]
        self.weights = self.oracle.run("mean", "server", {"sum": total}, {})[0]["weights"]
        n = float(sum(examples(slot) for slot, _ in updates))
        self.history.append({"round": number, "updates": len(updates) if reported is None else reported, "examples": n})

    def verdict(self) -> Verdict:
        return self.oracle.verify({"history": self.history}, bytes(self.oracle.encode(self.weights)), range(3))


def test_the_star_oracle_lists_the_updates_that_were_counted():
    star = Star()
    star.close(1, [(slot, star.update(slot, 1)) for slot in range(3)])
    star.close(2, [(slot, star.update(slot, 2)) for slot in (0, 2)])
    assert star.verdict()[:3] == ([], False, {(0, 1), (1, 1), (2, 1), (0, 2), (2, 2)})


def test_the_star_oracle_detects_a_slot_counted_twice():
    star = Star()
    update = star.update(0, 1)
    star.close(1, [(0, update), (0, update)])
    assert "slot 0 of round 1 is twice in one mean" in star.verdict().violations


def test_the_star_oracle_detects_a_history_that_overstates_its_updates():
    star = Star()
    star.close(1, [(slot, star.update(slot, 1)) for slot in (0, 1)], reported=3)
    assert "the history says 3 updates" in star.verdict().violations[0]


def test_the_star_oracle_detects_weights_that_no_round_produced():
    star = Star()
    star.close(1, [(slot, star.update(slot, 1)) for slot in range(3)])
    star.weights = star.update(0, 2)
    assert "no mean of this run" in star.verdict().violations[0]


@pytest.mark.parametrize(("slots", "twice"), [([0, 1, 2], None), ([0, 1, 2], 1)])
def test_the_tree_oracle_detects_a_slot_counted_twice(slots: list[int], twice: int | None):
    oracle = TreeOracle(job_from(SHORT.job), {}, 3)
    members = slots if twice is None else [*slots, twice]
    n = [shares_ops.examples(slot) for slot in members]
    weights = [
        0.0,
        *(
            sum(k for slot, k in zip(members, n, strict=True) if slot == other) / sum(n)
            for other in range(shares_ops.SLOTS)
        ),
    ]
    oracle.run("train", "trainer-0", {"weights": weights}, {"slot": 0, "round": 2})
    assert bool(oracle.violations) == (twice is not None)


def test_a_slot_that_trains_without_being_chosen_is_a_violation():
    everyone = {(slot, 1) for slot in range(4)}
    (found,) = sampling_violations(job_from(chaos.SAMPLED.job), 4, everyone, [{"round": 1, "absent": []}])
    assert found.startswith("round 1: slots [0, 1, 2, 3] trained, the seed chooses")
