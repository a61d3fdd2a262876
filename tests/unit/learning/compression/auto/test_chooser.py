"""Tests of `compression.up: auto`: the cheapest choice, link estimates from reply times, and when the choice changes."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product
from math import inf, nan, prod
from random import Random
from typing import Any

import msgspec
import pytest

from fog_common.runtime.machine import Peer, ReportMetric
from fog_common.wire.facts import NodeLink
from fog_learning.compression.auto.chooser import (
    HEADER_BYTES,
    MAX_PENALTY_EXPONENT,
    MIN_PENALTY_EXPONENT,
    MIN_ROUNDS_BETWEEN_CHANGES,
    LossTrend,
    SchemeChooser,
)
from fog_learning.compression.auto.cost_model import COST_TOLERANCE, CompressionLevel, CostModel, NodeCosts
from fog_learning.core.costs.codec_levels import ROUNDS_BY_SCHEME
from fog_learning.core.costs.codec_sizes import payload_bytes
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.objectives import Prices
from fog_learning.validation.job_reader import job_from

VALUES = 101_770
SIZES = {scheme: payload_bytes(scheme, [(VALUES,)]) for scheme in ROUNDS_BY_SCHEME}
LEVELS = [
    CompressionLevel(scheme, 2 * SIZES[scheme], rounds / ROUNDS_BY_SCHEME[Scheme()])
    for scheme, rounds in ROUNDS_BY_SCHEME.items()
]
LAN, SLOW = 1e8, 1e5


@pytest.mark.parametrize(
    ("bits_s", "expected"),
    [
        (1e4, ["ternary 0.0025"]),
        (1e5, ["ternary 0.01"]),
        (1e6, ["ternary 0.05"]),
        (1e7, ["ternary 0.05", "quantize 4"]),
        (1e9, ["none"]),
    ],
)
def test_equal_links_get_the_choice_of_the_prototype(bits_s: float, expected: list[str]):
    """The choice is the same with the prototype's round counts. With ours, the two strongest levels cost the same at 10
    kbit/s, and the milder one is taken.
    """
    nodes = [NodeCosts(0.2 + 0.05, 8 / bits_s)] * 10
    prototype_levels = [
        CompressionLevel(level.scheme, level.size_bytes, rounds / 10.7)
        for level, rounds in zip(LEVELS, (10.7, 10.7, 11, 14, 25.7, 55), strict=True)
    ]
    (at,) = set(CostModel(prototype_levels, nodes).best_choice())
    assert str(LEVELS[at].scheme) in expected
    model = CostModel(LEVELS, nodes)
    assert model.best_choice() == [at] * 10 or (
        bits_s == 1e4 and model.cost(model.best_choice()) <= COST_TOLERANCE * model.cost([at] * 10)
    )


@pytest.mark.parametrize("prices", [Prices(), Prices(0.0, 1.0), Prices(1.0, 0.1, 0.5)], ids=str)
@pytest.mark.parametrize("seed", range(15))
def test_choice_for_three_nodes_is_within_tolerance_of_the_cheapest(prices: Prices, seed: int):
    rng = Random(seed)
    nodes = [
        NodeCosts(
            rng.uniform(0.05, 0.4), 10 ** rng.uniform(-8, -3), rng.randint(1, 5), 3.0, 0.3, rng.choice([1e-8, 3e-6])
        )
        for _ in range(3)
    ]

    def cost(choice: Any) -> float:
        assigned = [(node, LEVELS[at]) for node, at in zip(nodes, choice, strict=True)]
        seconds = max(node.fixed_s + node.byte_s * level.size_bytes for node, level in assigned)
        joules = sum(3.0 * seconds + 0.3 + node.byte_j * level.size_bytes for node, level in assigned)
        rounds = prod(level.round_multiple**node.rows for node, level in assigned) ** (
            1 / sum(node.rows for node in nodes)
        )
        return float(
            rounds
            * (
                prices.latency * seconds
                + prices.energy * joules
                + prices.bytes * sum(level.size_bytes for _, level in assigned) / 1e6
            )
        )

    assert cost(CostModel(LEVELS, nodes, prices).best_choice()) <= COST_TOLERANCE * min(
        map(cost, product(range(len(LEVELS)), repeat=3))
    ) * (1 + 1e-9)


class ChooserRun:
    """A chooser with nodes that compute 0.2 s and answer as their links allow."""

    def __init__(self, announced: list[float | None], **sections: Any) -> None:
        job = job_from(
            {
                "name": "a",
                "method": {"name": "fedavg"},
                "model": {"name": "mlp"},
                "compression": {"up": "auto"},
                "train": {"rounds": 200},
                **sections,
            }
        )
        chooser = SchemeChooser.from_job(job, 20)
        assert chooser is not None
        self.chooser, self.live, self.number, self.changes = chooser, range(len(announced)), 0, list[int]()
        chooser.value_count = VALUES
        for slot, rate in enumerate(announced):
            link = NodeLink(rtt_s=0.03, bandwidth_bytes_s=rate, byte_j=1e-5 if slot == 0 else 1e-8)
            chooser.add_peer(Peer(f"t{slot}", "trainer", slot, f"n{slot}", "home", "edge", link=link))
        chooser.assign_new_slots()

    @property
    def ups(self) -> list[str]:
        return [str(self.chooser.schemes_for(slot)[0]) for slot in self.live]

    def play(self, rounds: int, rates: list[float], base_s: Callable[[], float] = lambda: 0.05) -> list[str]:
        for _ in range(rounds):
            self.number += 1
            for slot, rate in enumerate(rates):
                up, down = (SIZES[scheme] for scheme in self.chooser.schemes_for(slot))
                self.chooser.slots[slot].down_bytes = down = down if self.number > 1 else 0
                self.chooser.record_arrival(slot, 0.2 + base_s() + (HEADER_BYTES + up + down) / rate, 0.2, up)
            before = self.ups
            self.chooser.close_round(self.number, nan, self.live, ())
            self.changes += [self.number] * (self.ups != before)
            self.chooser = msgspec.msgpack.decode(msgspec.msgpack.encode(self.chooser), type=SchemeChooser)
        return self.ups


def test_faster_nodes_get_the_mildest_compression_that_does_not_lengthen_the_round():
    run = ChooserRun([SLOW, 1.5e6, LAN])
    assert run.ups == run.play(20, [SLOW, 1.5e6, LAN]) == ["ternary 0.05", "quantize 4", "none"]
    assert run.changes == []
    assert run.chooser.status_lines(run.live)[:3:2] == [
        "none for n2: costs no time",
        "ternary 0.05 for n0 (100 kB/s): sending more would lengthen the round",
    ]


@pytest.mark.parametrize("announced", [None, 0.0, 1e3, 1e9])
@pytest.mark.parametrize("rates", [[SLOW, LAN, LAN], [2e3, 2e3, 2e3], [LAN, LAN, LAN]], ids=str)
def test_choice_converges_despite_unknown_or_wrong_announced_rates(announced: float | None, rates: list[float]):
    run, truth = ChooserRun([announced] * 3), CostModel(LEVELS, [NodeCosts(0.25, 1 / rate) for rate in rates])
    run.play(16, rates)
    assert truth.cost([run.chooser.slots[slot].level for slot in run.live]) <= 1.1 * truth.cost(truth.best_choice())


def test_a_long_round_trip_is_not_taken_for_a_slow_link():
    assert set(ChooserRun([None] * 3).play(16, [LAN] * 3, lambda: 1.0)) <= {"none", "quantize 8", "quantize 4"}


def test_a_link_that_slows_down_and_recovers_is_followed():
    run = ChooserRun([LAN] * 3)
    assert run.play(10, [LAN] * 3) == ["none"] * 3
    assert run.play(3, [SLOW, LAN, LAN]) == ["ternary 0.05", "none", "none"]
    assert run.play(20, [LAN] * 3)[0] in ("none", "quantize 8", "quantize 4")


@pytest.mark.parametrize("seed", range(5))
def test_noise_and_isolated_delays_rarely_change_the_choice(seed: int):
    run, rng = ChooserRun([SLOW, 1.5e6, LAN]), Random(seed)
    run.play(100, [SLOW, 1.5e6, LAN], lambda: rng.uniform(0.04, 0.07) + (2.0 if run.number % 10 == 0 else 0.0))
    assert len(run.changes) <= 3


def test_a_flapping_link_changes_the_choice_no_more_often_than_the_limit():
    run = ChooserRun([1e9] * 3)
    for turn in range(30):
        run.play(2, [[2e6, 1e9][turn % 2]] * 3)
    assert 0 < len(run.changes) <= 60 / MIN_ROUNDS_BETWEEN_CHANGES


def test_a_change_that_needs_a_full_model_download_must_save_more_than_it_costs():
    for down, changes in (({}, False), ({"down": {"ternary": 0.01}}, True)):
        run = ChooserRun([8e3, 6e4], compression={"up": "auto", **down})
        run.play(8, [8e3, 6e4])
        before = run.ups
        assert (run.play(10, [8e3, 9e3]) != before) == changes


def test_the_energy_objective_compresses_more_on_a_power_hungry_radio():
    run = ChooserRun([LAN] * 3, placement={"objective": "energy"})
    assert run.ups == ["ternary 0.05", "quantize 4", "quantize 4"]
    assert run.chooser.slots[0].reason == "price"


def test_a_rule_that_compares_values_gets_dense_schemes():
    assert ChooserRun([1e3] * 3, aggregation="median").ups == ["quantize 4"] * 3


def test_a_node_that_misses_rounds_compresses_more_and_the_others_are_unaffected():
    run = ChooserRun([LAN] * 3)
    run.chooser.metric_commands(run.live)
    for number, expected in enumerate(["none", "ternary 0.0025"], 1):
        run.chooser.close_round(number, nan, run.live, [0])
        assert run.ups == [expected, "none", "none"]
    assert run.chooser.metric_commands(run.live) == [
        ReportMetric("codec/none/free", 2.0),
        ReportMetric("codec/ternary 0.0025/late", 1.0),
    ]
    assert run.play(12, [LAN] * 3) == ["none"] * 3
    assert ReportMetric("codec/ternary 0.0025/late", 0.0) in run.chooser.metric_commands(run.live)


@pytest.mark.parametrize("claim", [nan, inf, -1.0, 1e300, None])
def test_a_false_compute_time_does_not_affect_other_nodes(claim: float | None):
    run = ChooserRun([LAN] * 3)
    for number in range(1, 9):
        for slot in run.live:
            run.chooser.slots[slot].down_bytes = 0
            run.chooser.record_arrival(slot, 0.26, 0.2 if slot else claim, SIZES[run.chooser.schemes_for(slot)[0]])
        run.chooser.close_round(number, nan, run.live, ())
    assert run.ups[1:] == ["none", "none"]


@pytest.mark.parametrize(("true_multiple", "verdict"), [(2.0, 0), (6.0, 1), (1.0, -1)])
def test_the_loss_trend_after_a_change_corrects_the_predicted_penalty(true_multiple: float, verdict: int):
    """The table says 2 for the second choice. The loss falls by 30 % in a round without compression."""
    trend, loss = LossTrend(), 1.0
    for number in range(101, 114):
        loss *= 0.7 ** (1 if number <= 106 else 1 / true_multiple)
        trend.record_loss(number, loss, 1.0 if number <= 106 else 2.0)
    assert (trend.penalty_exponent > 1.05) - (trend.penalty_exponent < 0.95) == verdict
    assert MIN_PENALTY_EXPONENT <= trend.penalty_exponent <= MAX_PENALTY_EXPONENT


def test_a_rising_loss_leads_to_milder_compression():
    run = ChooserRun([1.5e4] * 3)
    before = run.ups
    for number in range(1, 40):
        run.chooser.close_round(number, 1.1**number, run.live, ())
    assert (before, run.ups) == (["ternary 0.01"] * 3, ["ternary 0.05"] * 3)
    assert "and the job's loss suggests more than usual" in run.chooser.status_lines(run.live)[-1]
