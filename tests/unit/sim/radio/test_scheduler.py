"""The channel of one block against draws, and the schedulers against all assignments."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from itertools import combinations, permutations
from random import Random
from typing import Any, get_args

import numpy as np
import pytest

from fog_sim.links import BlockRule, CellModel, SchedulerModel
from fog_sim.radio.channel import Channel
from fog_sim.radio.grants import GrantCandidate
from fog_sim.radio.scheduler import BlockScheduler

NOISE_W = 10 ** (-17.4 - 3) * 2e5
POWERS_W = np.linspace(0, 0.01, 2001)[1:]


def candidate(slot: int, distance_m: float, **facts: Any) -> GrantCandidate:
    default = {"rows": 100, "bytes": 10_000, "train_s": 0.0, "train_j": 0.0, "down_s": 0.0}
    return GrantCandidate(slot=slot, node=f"node-{slot}", distance_m=distance_m, **(default | facts))


def instance(seed: int, by: BlockRule) -> tuple[SchedulerModel, list[GrantCandidate]]:
    draw = Random(seed).uniform
    noise = tuple(draw(1e-8, 1.2e-7) for _ in range(1 + seed % 4))
    rules = SchedulerModel(
        by=by, blocks=len(noise), interference_w=noise, time_s=draw(0.2, 1.0), energy_j=draw(0.001, 0.005)
    )
    facts = [
        {
            "rows": int(draw(10, 600)),
            "bytes": int(draw(5e3, 2e4)),
            "train_s": draw(0, 0.1),
            "train_j": draw(0, 0.002),
            "down_s": draw(0, 0.01),
        }
        for _ in range(2 + seed // 4 % 4)
    ]
    return rules, [candidate(slot, draw(20, 500), **each) for slot, each in enumerate(facts)]


def by_formula(
    rules: SchedulerModel, nodes: list[GrantCandidate], node: int, block: int, power_w: Any
) -> tuple[Any, Any, Any]:
    """(chance of success, seconds, whether both budgets hold) by the paper's formulas."""
    each = nodes[node]
    sinr = power_w / each.distance_m**2 / (rules.interference_w[block] + NOISE_W)
    send_s = 8 * each.bytes / (2e5 * np.log2(1 + sinr))
    seconds = each.down_s * min(rules.blocks, len(nodes)) + each.train_s + send_s
    within = (seconds <= (rules.time_s or 0) + 1e-12) & (
        each.train_j + power_w * send_s <= (rules.energy_j or 0) + 1e-15
    )
    return np.exp(-(10**0.0023) / sinr), seconds, within


def assignments(nodes: int, blocks: int) -> Iterator[list[tuple[int, int]]]:
    for count in range(min(nodes, blocks) + 1):
        for chosen in combinations(range(nodes), count):
            yield from (list(zip(chosen, order, strict=True)) for order in permutations(range(blocks), count))


@pytest.mark.thorough
def test_joint_is_as_good_as_any_choice_of_nodes_blocks_and_powers():
    kinds: Counter[str] = Counter()
    for seed in range(300):
        rules, nodes = instance(seed, "joint")
        best = {}
        for pair in np.ndindex(len(nodes), rules.blocks):
            success, _, within = by_formula(rules, nodes, *pair, POWERS_W)
            best[pair] = nodes[pair[0]].rows * success[within].max() if within.any() else -math.inf
        total = sum(each.rows for each in nodes)
        optimum = min(total - sum(best[pair] for pair in pairs) for pairs in assignments(len(nodes), rules.blocks))
        grants = BlockScheduler(CellModel(scheduler=rules), seed).grants(1, nodes)
        bound = total - sum(
            nodes[each.slot].rows * by_formula(rules, nodes, each.slot, each.block, each.power_w)[0] for each in grants
        )
        assert optimum - 0.005 * total <= bound <= optimum + 1e-9, seed  # the powers of the brute force lie on a grid
        kinds.update(
            held_down=any(each.power_w < 0.0099 for each in grants),
            short=len(grants) < min(len(nodes), rules.blocks),
            some=bool(grants),
        )
    assert min(kinds.values()) > 50, kinds


@pytest.mark.parametrize("by", get_args(BlockRule))
def test_every_rule_keeps_the_budgets_and_gives_a_block_once(by: BlockRule):
    granted = 0
    for seed in range(40):
        rules, nodes = instance(seed, by)
        grants = BlockScheduler(CellModel(scheduler=rules), seed).grants(1, nodes)
        assert len({each.block for each in grants}) == len({each.slot for each in grants}) == len(grants)
        for each in grants:
            success, _, within = by_formula(rules, nodes, each.slot, each.block, each.power_w)
            assert within and each.power_w <= 0.01 and each.error_probability == pytest.approx(1 - success, abs=1e-12)
        granted += len(grants)
    assert granted > 20


def test_the_fastest_rule_fills_the_most_blocks_and_finishes_soonest():
    for seed in range(100):
        rules, nodes = instance(seed, "fastest")
        scheduler = BlockScheduler(CellModel(scheduler=rules), seed)
        seconds = scheduler.estimate_blocks(nodes).seconds
        ends = [
            (-len(pairs), max((seconds[pair] for pair in pairs), default=0))
            for pairs in assignments(len(nodes), rules.blocks)
        ]
        grants = scheduler.grants(1, nodes)
        assert (-len(grants), max((seconds[each.slot, each.block] for each in grants), default=0)) == min(
            end for end in ends if end[1] < math.inf
        )


def turns(by: BlockRule, rounds: int = 120) -> list[list[tuple[int, int]]]:
    scheduler = BlockScheduler(CellModel(scheduler=SchedulerModel(by=by, blocks=2)), 0)
    nodes = [candidate(slot, 100.0 * (1 + slot)) for slot in range(4)]
    return [[(each.slot, each.block) for each in scheduler.grants(number, nodes)] for number in range(1, rounds + 1)]


@pytest.mark.parametrize("by", ["proportional_fair", "random"])
def test_far_nodes_get_about_as_many_turns_as_near_ones(by: BlockRule):
    counts = Counter(slot for pairs in turns(by) for slot, _ in pairs)
    assert len(counts) == 4 and min(counts.values()) >= 40


def test_random_blocks_has_the_nodes_of_joint_on_any_blocks():
    assert {tuple(pairs) for pairs in turns("joint", 20)} == {((0, 1), (1, 0))}
    assert {tuple(pairs) for pairs in turns("random_blocks", 20)} == {((0, 1), (1, 0)), ((0, 0), (1, 1))}


@pytest.mark.parametrize("distance_m", [80.0, 250.0, 500.0])
def test_the_outage_formula_and_the_ergodic_rate_agree_with_draws_of_the_fading(distance_m: float):
    draws = np.random.default_rng(0).normal(size=(2, 200_000))
    received = 0.01 * (draws**2).mean(axis=0) / distance_m**2 / (6e-8 + NOISE_W)
    inside, outside = Channel(CellModel()), Channel(CellModel(expectation="outside"))
    sinr, threshold = inside.sinr(0.01, distance_m, 6e-8), 10**0.2
    for formula, sample in (
        (inside.error_probability(sinr, 2.0), received < threshold),
        (outside.error_probability(sinr, 2.0), 1 - np.exp(-threshold / received)),
        (outside.bytes_s(sinr), 2e5 * np.log2(1 + received) / 8),
    ):
        assert formula == pytest.approx(sample.mean(), abs=4 * sample.std() / math.sqrt(len(sample)))


def test_updates_are_garbled_as_often_as_the_formula_says():
    scheduler = BlockScheduler(CellModel(scheduler=SchedulerModel(blocks=1)), 0)
    grants = [scheduler.grants(number, [candidate(0, 250.0)])[0] for number in range(1000)]
    assert grants[0].error_probability == pytest.approx(0.314, abs=0.001)
    assert sum(each.garbled for each in grants) == pytest.approx(314, abs=45)


def test_a_block_has_its_share_of_the_rate_of_the_whole_cell():
    model = CellModel()
    channel = Channel(model)
    assert 100 * channel.bytes_s(channel.sinr(channel.max_power_w, 354.0, model.up_interference_w)) == pytest.approx(
        model.link(354.0).up_bytes_s
    )


def test_inconsistent_block_settings_are_refused():
    with pytest.raises(ValueError, match="interference_w: 1 values for 6 blocks"):
        SchedulerModel(interference_w=(1e-8,))
    with pytest.raises(ValueError, match=r"scheduler\.blocks: 6 blocks for updates, but the cell has 4"):
        CellModel(blocks=4, scheduler=SchedulerModel())
