"""The rules of `participation.by`: what is unbiased, what a hostile node can buy, how long a node waits."""

from __future__ import annotations

from collections import Counter
from itertools import combinations, pairwise
from math import ceil, inf, nan
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.control.slots import Slots
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.participation import EXPLORE_EVERY, Participation
from fog_learning.protocols.rounds.sampling import (
    ClientSampler,
    SlotObservation,
    importance_gains,
    inclusion_probabilities,
    systematic_sample,
)
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.tree.messages import Ready
from fog_learning.protocols.tree.subtrees import SubtreeIndex
from fog_learning.protocols.tree.update_intake import UpdateIntake
from fog_testkit.standins.shares_ops import OPS, examples, training_increment
from support import fedavg_steps, fog_runs
from support.few import tiered_cases
from support.schedules import FaultRates, RandomSchedule
from support.trees import star, tree

SHAPES = {
    "fedavg": (star(7), fedavg_steps.job(6)),
    "vertical": (tree(2, 3, 2, between=2), fog_runs.job(6, mode="vertical")),
    "d2d": (tree(2, 3, 2, between=2), fog_runs.job(6, mode="d2d", consensus={"shrink": 1e-12})),
}


def sampler(by: str, nodes: int, count: int) -> ClientSampler:
    made = ClientSampler(Participation(count=count, by=by), 0)
    made.add_peers(star(nodes))
    return made


def sample_rounds(
    sampler: ClientSampler, rounds: range, observe: Any = lambda slot: SlotObservation(1.0)
) -> list[list[int]]:
    """Return the chosen slots of each round. `observe` maps a slot to its observation, or to None."""
    chosen = []
    for number in rounds:
        sampler.open_round(number)
        chosen.append(list(sampler.chosen or ()))
        sampler.record_round({slot: observation for slot in chosen[-1] if (observation := observe(slot)) is not None})
    return chosen


def longest_gap(chosen: list[list[int]], slots: range) -> int:
    chosen_rounds = (
        [0, *(number for number, each in enumerate(chosen, 1) if slot in each), len(chosen) + 1] for slot in slots
    )
    return max(later - earlier for numbers in chosen_rounds for earlier, later in pairwise(numbers))


def mean(slots: Any, rows: dict[int, int], changes: dict[int, float]) -> float:
    return sum(rows[slot] * changes[slot] for slot in slots) / sum(rows[slot] for slot in slots)


@pytest.mark.parametrize(("rows", "unbiased"), [([5, 5, 5, 5], True), ([1, 2, 5, 40], False)])
def test_the_mean_over_a_random_set_is_unbiased_only_for_equal_rows(rows: list[int], unbiased: bool):
    sizes, changes = dict(enumerate(rows)), {0: 1.0, 1: -2.0, 2: 0.5, 3: 4.0}
    expected = sum(mean(pair, sizes, changes) for pair in combinations(range(4), 2)) / 6
    assert (expected == pytest.approx(mean(range(4), sizes, changes))) == unbiased


@pytest.mark.parametrize("seed", range(40))
def test_importance_sampling_is_exactly_unbiased(seed: int):
    """The draw changes only at the fractional parts of the chances' partial sums, so the integral over the offset is a
    finite sum.
    """
    rng = Random(seed)
    nodes = rng.randint(1, 9)
    count, order = rng.randint(1, nodes), rng.sample(range(nodes), nodes)
    rows, changes = {slot: rng.choice([1, 7, 300, 2**40]) for slot in order}, {slot: rng.gauss(0, 1) for slot in order}
    chance = inclusion_probabilities(
        rows, {slot: rng.choice([0.0, 1e-300, 0.5, 2.0, 1e15]) for slot in order[1:]}, count
    )
    assert all(count / nodes / 2 - 1e-12 <= each <= (1 + count / nodes) / 2 + 1e-12 for each in chance.values())
    expected = 0.0
    for low, high in pairwise(
        sorted({0.0, 1.0, *(sum(chance[slot] for slot in order[:end]) % 1 for end in range(nodes))})
    ):
        if high - low > 1e-12:
            drawn = systematic_sample(order, chance, (low + high) / 2)
            assert len(drawn) == count
            expected += (high - low) * mean(
                drawn, rows, {slot: by * changes[slot] for slot, by in importance_gains(drawn, rows, chance).items()}
            )
    assert expected == pytest.approx(mean(order, rows, changes), abs=1e-9)


def test_inclusion_probabilities_grow_with_rows_times_norm():
    assert inclusion_probabilities({0: 10, 1: 20, 2: 10}, {0: 1.0, 1: 1.0, 2: 3.0}, 1) == pytest.approx(
        {0: 1 / 6 + 1 / 12, 1: 1 / 6 + 2 / 12, 2: 1 / 6 + 3 / 12}
    )


@pytest.mark.parametrize(
    ("claim", "share"), [(1e15, 0.1 + 4 / 13), (inf, 0.2), (nan, 0.2), (-1.0, 0.2), (0.0, 0.1 + 0.25 / 9.25)]
)
def test_a_false_norm_buys_a_bounded_share_of_the_rounds_and_no_weight(claim: float, share: float):
    rule, rounds, times, weight = sampler("importance", 10, 2), 1000, 0, 0.0
    for number in range(1, rounds + 1):
        (chosen,) = sample_rounds(
            rule,
            range(number, number + 1),
            lambda slot: SlotObservation.from_metrics(1.0, {"norm": 1.0 if slot else claim}),
        )
        times, weight = times + (0 in chosen), weight + rule.gains.get(0, 0.0) / 2
    assert times / rounds == pytest.approx(share, rel=0.25)
    assert weight / rounds == pytest.approx(0.1, rel=0.25)


@pytest.mark.parametrize(("nodes", "count"), [(8, 2), (7, 3), (5, 1), (9, 8)])
def test_fair_sampling_bounds_the_wait_even_if_a_node_rejoins_in_every_round(nodes: int, count: int):
    rule, chosen = sampler("fair", nodes, count), []
    for number in range(1, 41):
        rule.remove(0)
        rule.add_peers(star(1))
        chosen += sample_rounds(rule, range(number, number + 1), lambda slot: SlotObservation(1.0) if slot else None)
    assert longest_gap(chosen, range(nodes)) == ceil(nodes / count)
    times = Counter(slot for each in chosen for slot in each)
    assert max(times.values()) <= 40 * count / nodes * 1.25


def test_fast_sampling_measures_all_nodes_then_takes_the_fastest_and_notices_changes():
    rule = sampler("fast", 8, 2)
    chosen = sample_rounds(rule, range(1, 41), lambda slot: SlotObservation(1.0 + slot))
    assert sorted(slot for each in chosen[:4] for slot in each) == list(range(8))
    assert all(each == [0, 1] for number, each in enumerate(chosen[4:], 5) if number % EXPLORE_EVERY)
    assert longest_gap(chosen, range(8)) <= EXPLORE_EVERY * 4
    later = sample_rounds(
        rule, range(41, 65), lambda slot: None if slot == 0 else SlotObservation(0.5 if slot == 7 else 1.0 + slot)
    )
    assert later[-1] == [1, 7]


def test_a_head_cannot_make_all_its_slots_look_faster_than_it_answered():
    intake = UpdateIntake(Aggregation(), StrikeCounter(3), SubtreeIndex("root"), observations={})
    intake.record_input(
        Ready(
            1,
            (),
            5,
            Slots.of(0, 1),
            observations={0: SlotObservation(0.0, 3.0), 1: SlotObservation(1.0), 9: SlotObservation(0.0)},
        ),
        10.0,
    )
    assert intake.observations == {0: SlotObservation(9.0, 3.0), 1: SlotObservation(10.0)}


def sampled_job(shape: str, by: str, count: int = 3) -> tuple[Any, Any]:
    peers, job = SHAPES[shape]
    peers = tuple(replace(each, examples=examples(each.slot)) if each.slot >= 0 else each for each in peers)
    return peers, replace(job, participation=Participation(count=count, by=by))


@pytest.mark.parametrize("shape", SHAPES)
def test_the_weights_under_importance_are_those_of_horvitz_and_thompson(shape: str):
    peers, job = sampled_job(shape, "importance")
    schedule = RandomSchedule(job, 0, OPS, 1, peers=peers)
    result = fog_runs.weights_of(schedule, schedule.run())[0]
    rows, norms, w = {slot: examples(slot) for slot in range(7)}, {}, 0.0
    for record in schedule.hosts["root"].history:
        chance, changes = (
            inclusion_probabilities(rows, norms, 3),
            {slot: training_increment(slot) - 0.5 * w for slot in Slots.from_bits(record.slots)},
        )
        w += sum(rows[slot] * change / chance[slot] for slot, change in changes.items()) / sum(rows.values())
        norms |= {slot: abs(change) for slot, change in changes.items()}
    assert result == pytest.approx(w, abs=1e-9)


@pytest.mark.parametrize("by", ["importance", "fast", "fair"])
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("seed", tiered_cases(range(60), 1, 2))
def test_every_round_closes_under_every_rule_whatever_crashes_or_leaves(by: str, shape: str, seed: int):
    peers, job = sampled_job(shape, by, 1 + seed % 3)
    schedule = RandomSchedule(job, 0, OPS, seed, FaultRates(duplicate=0.2, crashes=10, leaves=3), peers=peers)
    assert not schedule.run().why
    assert len(schedule.hosts["root"].history) == 6


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("by", ["fast", "fair"])
def test_the_first_rounds_call_every_slot_once(shape: str, by: str):
    peers, job = sampled_job(shape, by, 2)
    schedule = RandomSchedule(job, 0, OPS, 1, peers=peers)
    schedule.run()
    assert len({slot for record in schedule.hosts["root"].history[:4] for slot in Slots.from_bits(record.slots)}) == 7
