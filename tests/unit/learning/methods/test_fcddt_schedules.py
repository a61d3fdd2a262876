"""fcddt: random schedules of all its machines, with ops that check which values meet."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import OpError
from fog_common.runtime.machine import Blob, Command, Event, SaveCheckpoint
from fog_common.telemetry.metrics import refused_counter
from fog_learning.job.participation import Participation, random_draw
from fog_learning.job.sections import Evaluation
from fog_learning.methods.fcddt.front import Front
from fog_learning.methods.fcddt.trunk import Trunk
from support.few import tiered_cases
from support.schedules import FaultRates, RandomSchedule, Stuck, TaskHost
from support.symbolic import Value, job, symbolic_ops


class Watch:
    """Checked after every step of the trunk."""

    def __init__(self) -> None:
        self.losses: dict[int, float] = {}

    def __call__(self, schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        trunk = host.machine
        if isinstance(trunk, Front):
            assert not any(isinstance(command, SaveCheckpoint) for command in commands)
        if not isinstance(trunk, Trunk):
            return
        if trunk.phase in ("idle", "calling", "saving", "rows", "locals", "evaluating"):
            assert trunk.waiting(0.0) is not None, f"in phase {trunk.phase} it waits and does not say for what"
        assert len(trunk.early_pieces) <= 2
        if any(isinstance(command, SaveCheckpoint) for command in commands):
            assert trunk.phase in ("rows", "idle", "evaluating", "ending")
            assert not any(trunk.early_pieces.values()), (
                "activations in a checkpoint: they are sent once and never stored"
            )


KINDS: dict[str, dict[str, Any]] = {
    "exact": {},
    "sync2": {"sync_every": 2},
    "sync4": {"sync_every": 4},
    "frozen": {"backward": "frozen_front"},
    "u-shaped": {"u_shaped": True},
    "u-shaped-sync2": {"u_shaped": True, "sync_every": 2},
    "stragglers": {"straggler_rate": 0.5},
    "stragglers-sync4": {"straggler_rate": 0.5, "sync_every": 4},
    "stragglers-frozen": {"straggler_rate": 0.5, "backward": "frozen_front"},
    "stragglers-u": {"straggler_rate": 0.5, "u_shaped": True, "sync_every": 2},
    "unrated": {"evaluation": Evaluation(where="none")},
}
SEEDS = 2
SHAPES = {
    "five-stages-tied": {"cut": [1, 2, 3, 4], "micro_batches": 4, "tied": True},
    "pieces": {"micro_batches": 3},
    "one-stage": {"cut": [1, 2]},
    "no-stage": {"cut": [2], "micro_batches": 2},
}


def run_of(method, seed, faults, fronts=4, sole=False, **sections):
    the_job = replace(job(**{key: value for key, value in method.items() if key != "tied"}), **sections)
    return RandomSchedule(the_job, fronts, symbolic_ops(the_job, "tied" in method, sole), seed, faults, Watch())


FAULTS = {
    "calm": FaultRates(duplicate=0.0, early_timer=0.0),
    "noisy": FaultRates(duplicate=0.3, early_timer=0.1),
    "crashing": FaultRates(crashes=8),
    "shrinking": FaultRates(crashes=3, leaves=2, absent=("front-1", "front-3")),
    "all-leave-but-one": FaultRates(leaves=3),
}


@pytest.mark.thorough
@pytest.mark.parametrize("faults", tiered_cases(FAULTS, 2))
@pytest.mark.parametrize("kind", tiered_cases(KINDS, 2, 6))
@pytest.mark.parametrize("seeds", tiered_cases([range(3), range(3, 8)], 1, 1))
def test_any_schedule_takes_every_step_once(kind: str, faults: str, seeds: range) -> None:
    check_steps(kind, faults, seeds)


def check_steps(kind, faults, seeds, shape=""):
    method = KINDS[kind] | SHAPES.get(shape, {})
    for seed in seeds:
        schedule = run_of(method, seed, FAULTS[faults])
        finish = schedule.run()
        assert finish.why == "", f"seed {seed}: {finish.why}"
        result = finish.refs["weights"]
        assert isinstance(result, Blob)
        log = schedule.contents[result.digest]["log"]
        assert [step for step, _ in log] == list(range(1, 13)), f"seed {seed}"
        if faults in ("calm", "noisy"):
            min_fronts = 2 if "stragglers" in kind else 4
            assert all(len(slots) >= min_fronts for _, slots in log), f"seed {seed}: somebody was not waited for"
        trunk = schedule.hosts["trunk"].machine
        assert isinstance(trunk, Trunk)
        assert [record.round for record in schedule.hosts["trunk"].history] == [1, 2, 3]
        assert all(record.numbers["loss"] > 0 for record in schedule.hosts["trunk"].history)
        assert ("accuracy" in finish.numbers) == (kind != "unrated")


@pytest.mark.thorough
@pytest.mark.parametrize("faults", tiered_cases(["crashing", "noisy", "shrinking"], 1, 2))
@pytest.mark.parametrize("kind", tiered_cases(KINDS, 1, 5))
@pytest.mark.parametrize("shape", tiered_cases(SHAPES, 2, 2))
def test_every_part_of_a_chain_takes_every_step_once_in_any_schedule(shape, kind, faults):
    check_steps(kind, faults, range(SEEDS), shape)
    if kind != "unrated":
        check_evaluations(kind, faults, shape)


@pytest.mark.thorough
@pytest.mark.parametrize("faults", tiered_cases(FAULTS, 2))
@pytest.mark.parametrize("kind", tiered_cases([kind for kind in KINDS if kind != "unrated"], 1, 3))
def test_a_federated_evaluation_uses_the_weights_of_its_round_in_any_schedule(kind: str, faults: str) -> None:
    check_evaluations(kind, faults)


def check_evaluations(kind, faults, shape=""):
    method = KINDS[kind] | SHAPES.get(shape, {})
    for seed in range(SEEDS if shape else 4):
        schedule = run_of(method, seed, FAULTS[faults], evaluation=Evaluation("federated", keep_best=True))
        finish = schedule.run()
        assert finish.why == "", f"seed {seed}: {finish.why}"
        result = finish.refs["weights"]
        assert isinstance(result, Blob)
        assert [step for step, _ in schedule.contents[result.digest]["log"]] == list(range(1, 13)), f"seed {seed}"
        history = schedule.hosts["trunk"].history
        assert [record.numbers.get("accuracy") for record in history] == pytest.approx([0.04, 0.08, 0.12]), (
            f"seed {seed}"
        )
        if faults in ("calm", "noisy"):
            answers = {sum(name.startswith("own/") for name in record.numbers) for record in history}
            assert answers == {2 if "stragglers" in kind else 4}


@pytest.mark.thorough
@pytest.mark.parametrize("faults", tiered_cases(FAULTS, 2))
@pytest.mark.parametrize("kind", tiered_cases(["frozen", "sync2", "exact", "u-shaped-sync2", "stragglers-sync4"], 1, 2))
def test_with_sampling_the_steps_of_a_round_are_those_of_the_drawn_fronts(kind: str, faults: str) -> None:
    method = KINDS[kind]
    for seed in range(3):
        sampled = replace(
            job(evaluation=Evaluation("federated", every=2), **method), participation=Participation(count=2), seed=seed
        )
        schedule = RandomSchedule(sampled, 4, symbolic_ops(sampled), seed, FAULTS[faults], Watch())
        finish = schedule.run()
        assert finish.why == "", f"seed {seed}: {finish.why}"
        result = finish.refs["weights"]
        assert isinstance(result, Blob)
        log = schedule.contents[result.digest]["log"]
        assert [step for step, _ in log] == list(range(1, 13)), f"seed {seed}"
        for step, slots in log if faults in ("calm", "noisy") else ():
            drawn = sorted(sorted(range(4), key=lambda slot: random_draw(seed, (step + 3) // 4, slot))[:2])
            assert set(slots) <= set(drawn) if "stragglers" in kind else slots == drawn, f"seed {seed}, step {step}"


@pytest.mark.thorough
@pytest.mark.parametrize("fronts", tiered_cases([1, 2], 2))
@pytest.mark.parametrize("faults", tiered_cases(["crashing", "shrinking", "noisy"], 1, 2))
@pytest.mark.parametrize("shape", tiered_cases(["one-stage", "no-stage", "five-stages-tied"], 1, 2))
def test_a_sole_front_steps_its_own_weights_and_loses_no_step_in_any_schedule(shape, faults, fronts):
    rates = dataclasses.replace(FAULTS[faults], absent=("front-1",)[: fronts - 1])
    for seed in range(2 * SEEDS):
        schedule = run_of(SHAPES[shape] | {"u_shaped": seed % 2 == 1}, seed, rates, fronts, sole=True)
        finish = schedule.run()
        result = schedule.contents[finish.refs["weights"].digest]
        assert ([step for step, _ in result["log"]], result["at"]) == (list(range(1, 13)), 12), f"seed {seed}"


@pytest.mark.parametrize("op", ["front_evaluate", "trunk_evaluate"])
def test_a_failed_evaluation_ends_the_job_only_if_it_fails_for_every_front(op: str) -> None:
    def run(failing: range) -> Any:
        def flawed(task: str, inputs: Value, numbers: Value) -> tuple[Value, dict[str, float]]:
            if (numbers["slot"] if op == "front_evaluate" else inputs["rows"][0]) in failing:
                raise OpError("out of memory")
            return symbolic_ops(job())[op](task, inputs, numbers)

        return RandomSchedule(
            job(1, Evaluation("federated")), 2, {**symbolic_ops(job()), op: flawed}, 0, FAULTS["calm"]
        ).run()

    assert [name for name in run(range(1)).numbers if name.startswith("own/")] == ["own/1", "own/examples/1"]
    assert run(range(2)).why == "no front can evaluate round 1: slot 0: out of memory"


@pytest.mark.thorough
def test_an_occasional_op_failure_drops_a_front_from_the_step_but_the_job_finishes() -> None:
    calls = {"n": 0}
    table = symbolic_ops(job())

    def flaky(task: str, inputs: Value, numbers: Value) -> tuple[Value, dict[str, float]]:
        calls["n"] += 1
        if calls["n"] % 7 == 0:
            raise OpError("out of memory")
        return table["front_backward"](task, inputs, numbers)

    for seed in range(10):
        schedule = RandomSchedule(job(), 4, {**table, "front_backward": flaky}, seed, on_step=Watch())
        assert schedule.run().why == ""
        assert schedule.measured[refused_counter("troubled", "steps")] > 0


def test_a_job_whose_fronts_are_all_gone_says_what_it_waits_for() -> None:
    schedule = RandomSchedule(job(rounds=50), 1, symbolic_ops(job()), seed=1)
    for _ in range(60):
        schedule.take_action()
    schedule._kill("front-0", publish=True)
    with pytest.raises(Stuck, match="what='fronts', have=0, need=1"):
        schedule.run()


@pytest.mark.thorough
def test_a_step_takes_four_messages_per_front_and_two_between_syncs() -> None:
    def per_step(**method: Any) -> float:
        schedule = RandomSchedule(
            job(rounds=10, **method),
            4,
            symbolic_ops(job(**method)),
            3,
            FaultRates(duplicate=0, early_timer=0),
        )
        schedule.run()
        return sum(schedule.sent.values()) / 4 / 40

    assert per_step() == pytest.approx(4)
    assert per_step(sync_every=4) == pytest.approx(2.5)
    assert per_step(backward="frozen_front") == pytest.approx(2)
    assert per_step(u_shaped=True) == pytest.approx(6)
