"""Fog learning against a star: the grid, the accounting, and both shortcuts beside whole simulated runs."""

from __future__ import annotations

import json
from itertools import product

import pytest
from msgspec.structs import replace

from fog_common.energy.hardware import LTE, WIFI
from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.fog.costs import RoundCost, build_fleet, simulate_round_cost
from fog_lab.papers.fog.fog_vs_fl import (
    ENERGY_HEADINGS,
    TRAFFIC_HEADINGS,
    GridResults,
    accuracy_by_round,
    compare_with_stars,
    meets_goal,
)
from fog_lab.papers.fog.grid import TREE_WIRINGS, ClusterSchedule, GridPoint, Wiring, Workload, grid_points
from fogctl.app import run as fogctl
from support.few import tiered_cases

ONE_SEED = ExperimentSettings(quick=True, seeds=1, env={})
TINY = Workload(data="digits", hidden=256, clusters=2, target=0.3, most_trainings=20, lr=0.3)
MODEL_BYTES = 4 * (65 * 256 + 257 * 10)
FOG = GridPoint(Wiring("edge behind LTE", "wifi"), ClusterSchedule(3, 1, 1))
ON_SITE = replace(FOG, wiring=Wiring("edge on site", "wifi"))
ALL_LTE = replace(FOG, wiring=Wiring("edge behind LTE", "lte"))


def test_joules_per_byte_follow_from_the_cited_power_models():
    assert pytest.approx(8e-9 * (438.39 + 1288.04 / 5.64)) == LTE.send_joules(1)
    assert pytest.approx(1.28 / 50e6 * 8) == WIFI.send_joules(1)
    assert pytest.approx(0.94 / 50e6 * 8) == WIFI.receive_joules(1)


def test_the_grid_has_every_combination():
    schedules = [ClusterSchedule(*each) for each in product((5, 10, 25), (1, 3), (1, 2, 5))]
    assert (
        set(grid_points(quick=True))
        < set(grid_points(quick=False))
        == {GridPoint(*each) for each in product(TREE_WIRINGS, schedules)}
    )
    assert {wiring.link for wiring in TREE_WIRINGS} == {"wifi", "lan", "lte"}


@pytest.mark.parametrize(
    "point",
    tiered_cases(
        [
            replace(FOG, schedule=ClusterSchedule(11, 1, 1)),
            replace(FOG.baseline, schedule=ClusterSchedule(3, 0, 2)),
            replace(ON_SITE, schedule=ClusterSchedule(7, 2, 2)),
        ],
        2,
        2,
    ),
    ids=str,
)
def test_the_accuracy_shortcut_matches_a_run_over_simulated_nodes(point: GridPoint):
    work = replace(TINY, hidden=16, target=1.0, most_trainings=3 * point.schedule.period)
    over_nodes = [record.numbers["accuracy"] for record in build_fleet(work, point, 3, seed=1).run().history]
    assert accuracy_by_round(work, point.schedule, seed=1) == pytest.approx(over_nodes, abs=0.003)  # one test row


@pytest.mark.slow
@pytest.mark.parametrize(
    "point",
    tiered_cases([ON_SITE, FOG.baseline, replace(FOG, schedule=ClusterSchedule(3, 1, 2)), ALL_LTE], 2, 2),
    ids=str,
)
def test_one_round_gives_the_costs_of_a_whole_run(point: GridPoint):
    cost, fleet = simulate_round_cost(TINY, point), build_fleet(TINY, point, 5)
    run, totals = fleet.run(), cost.totals(5)
    devices = [name for name in run.far if name.startswith("trainer")]
    work_j = sum(run.op_joules[name] + run.far[name].transfer_j + run.near[name].transfer_j for name in devices)
    tail_j = sum(fleet.nodes[name].port.tail_j(fleet.kernel.now + LTE.tail_s) for name in devices)
    assert 5 * cost.seconds == pytest.approx(run.history[-1].closed_at, rel=0.02)
    assert totals["all_traffic"] == pytest.approx(
        sum(moved.received for moved in (*run.far.values(), *run.near.values())), rel=0.01
    )
    assert totals["energy_per_byte"] == pytest.approx(work_j, rel=0.01)
    assert totals["energy"] == pytest.approx(work_j + tail_j, rel=0.01)


@pytest.mark.parametrize(
    ("point", "cloud", "device_edge", "edge_edge", "device_device"),
    [(FOG, 2, 4, 3, 16), (ALL_LTE, 2, 4, 3, 16), (ON_SITE, 4, 4, 0, 16), (FOG.baseline, 12, 0, 0, 0)],
    ids=str,
)
def test_every_model_transfer_is_counted_in_the_right_traffic_columns(
    point: GridPoint, cloud: int, device_edge: int, edge_edge: int, device_device: int
):
    """Inside a cluster of n, the model is passed on n - 1 times, and a turn takes n (n - 1)."""
    cost, above = simulate_round_cost(TINY, point), cloud + device_edge + edge_edge
    for counted, models in (
        (cost.cloud_bytes, cloud),
        (cost.above_device_bytes, above),
        (cost.all_bytes, above + device_device),
    ):
        assert models < counted / MODEL_BYTES < models + 0.7  # headers and small messages


def test_an_lte_radio_pays_for_the_length_of_a_round():
    fog, star = simulate_round_cost(TINY, FOG), simulate_round_cost(TINY, FOG.baseline)
    assert fog.work_j < star.work_j and fog.seconds > star.seconds and fog.next_tail_j > 2 * star.next_tail_j
    for cost in (fog, star, simulate_round_cost(TINY, ALL_LTE)):
        assert 1 < cost.lone_tail_j / (6 * LTE.tail_s * LTE.tail_w) < 1.2  # one tail per device
    assert simulate_round_cost(TINY, ON_SITE).lone_tail_j < LTE.tail_s * LTE.tail_w


def test_savings_count_until_the_target_and_the_goal_needs_traffic_and_energy():
    star = RoundCost(
        seconds=1,
        cloud_bytes=100,
        above_device_bytes=100,
        all_bytes=100,
        work_j=10,
        lone_tail_j=10,
        next_tail_j=0,
        idle_j=0,
    )
    costs = {FOG.baseline: star, FOG: replace(star, cloud_bytes=1, above_device_bytes=5, work_j=1, next_tail_j=3)}
    results = GridResults(0.9, {FOG.baseline.schedule: [[0.9]], FOG.schedule: [[0.5, 0.9]]}, costs)
    saved = results.mean_savings(FOG)
    assert [saved[key] for key in TRAFFIC_HEADINGS | ENERGY_HEADINGS] == pytest.approx(
        [0.98, 0.9, -1, 0.8, 0.25, -0.1, 0.25]
    )
    assert meets_goal(saved, "energy_per_byte_saved") and not meets_goal(saved)
    assert not meets_goal(saved | {"above_device_saved": 0.79}, "energy_per_byte_saved")


@pytest.mark.parametrize("reached", [True, False])
def test_the_report_has_every_point_also_if_it_misses_the_target(reached: bool):
    outcome = compare_with_stars(
        ONE_SEED, TINY if reached else replace(TINY, target=1.0, most_trainings=1), [FOG, ON_SITE]
    )
    assert {row.row for row in outcome.rows} == {str(FOG), str(ON_SITE)}
    assert all(
        (row.ours is not None) == reached == ({*TRAFFIC_HEADINGS, *ENERGY_HEADINGS} <= row.extra_json.keys())
        for row in outcome.rows
    )
    assert [len(table.rows) for table in outcome.tables] == [1] * 8  # traffic and energy of two trees and two stars
    assert [finding.split(":")[0] for finding in outcome.findings] == [
        "DOES NOT HOLD",
        "DOES NOT HOLD",
        "Where the advantage ends",
    ]


@pytest.mark.slow
def test_the_quick_run_reports_where_the_goal_is_met(capsys: pytest.CaptureFixture[str]):
    assert fogctl(["paper", "run", "fog-vs-fl", "--quick", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["data"]["rows"]
    assert {row["row"] for row in rows} == set(map(str, grid_points(quick=True)))
    assert all(row["uplink_saved"] >= 0.8 for row in rows if row["cluster_size"] >= 10)
    assert {row["shape"] for row in rows if row["goal_met"]} == {"edge on site"}
