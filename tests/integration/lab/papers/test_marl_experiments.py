"""The experiments `marl-uav` and `marl-agents` with tiny teams, and the optimum of `uav`."""

from __future__ import annotations

from itertools import product
from math import dist
from statistics import fmean

import pytest

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.marl import agents, uav
from fog_lab.papers.marl.runs import INDIVIDUAL_REWARD, LEARNERS, UAV_SETTINGS, TeamResult, UavTeam
from fog_lab.papers.marl.uav import optimal_served_fraction
from fog_learning.environments.animation.flight import FlightRecord
from fog_learning.environments.settings import UavSettings
from fog_learning.environments.uav import UavField

TINY = UavTeam(agents=2, rounds=1, updates=2, hidden=8, batch=16, unseen_episodes=4)


def test_each_mix_reports_its_metrics_and_its_payload_matches_the_formula() -> None:
    outcome = uav.run(ExperimentSettings(seeds=1), TINY)
    ours = {(row.row, row.column): row.ours or 0.0 for row in outcome.rows}
    gain = ours["served fraction", "vdn"] / ours["served fraction", INDIVIDUAL_REWARD] - 1
    assert ours["vdn serves more than", INDIVIDUAL_REWARD] == pytest.approx(100 * gain)
    assert all(
        0 < ours["served fraction", name] < ours["served fraction", "optimum"] for name in (*LEARNERS, "random flight")
    )
    sizes = {name: [float(cell.replace(",", "")) for cell in cells] for name, *cells in outcome.tables[2].rows}
    assert [each[2] for each in sizes.values()] == [0, 0, 0, 0, 2 * 2 * 16 * 4, 2 * 3 * 16 * 4]
    for measured, payload, learning, episodes, *_ in sizes.values():
        assert measured > payload == pytest.approx(learning + episodes, rel=0.05)
    assert [len(film.flight.steps) for film in outcome.animations] == [26, 26]


def test_the_joint_agent_is_judged_against_random_flight_and_vdn() -> None:
    outcome = agents.run(ExperimentSettings(seeds=1), TINY)
    random, single, vdn = (row.ours or 0.0 for row in outcome.rows)
    assert [finding.startswith("holds") for finding in outcome.findings] == [single > random, vdn > single]
    assert outcome.tables[0].rows[0][:2] == ["2", "25"]


def test_one_lucky_round_does_not_count_as_convergence() -> None:
    values = [0.0, 1.0, *[0.0] * 8, *[0.5] * 10, *[1.0] * 10]
    run = TeamResult(
        1.0, 25.0, [(50 * at, value) for at, value in enumerate(values)], 1.0, FlightRecord(UAV_SETTINGS, (), (), ())
    )
    assert (run.updates_to_reach(0.9), run.updates_to_reach(0.95)) == (50 * 27, 50 * 28)


def test_the_optimum_is_that_of_trying_all_paths() -> None:
    settings = UavSettings(side=4, steps=2, clusters=(3, 2, 2), radius=0.9)
    field, cells = UavField(settings, 2), list(product(range(4), repeat=2))
    asking = [field.users[chances > 0].tolist() for chances in field.request_probabilities]

    def covered(start: tuple[int, int]) -> set[frozenset[tuple[int, int]]]:
        paths = [path for path in product(cells, repeat=2) if dist(start, path[0]) <= 1 and dist(*path) <= 1]
        return {
            frozenset((t, u) for t in (0, 1) for u, user in enumerate(asking[t]) if dist(path[t], user) <= 0.9)
            for path in paths
        }

    best = [max(len(a | b) for a in first for b in second) for first, second in product(map(covered, cells), repeat=2)]
    assert optimal_served_fraction(settings, 2) == pytest.approx(fmean(best) / sum(map(len, asking)))
    assert (
        optimal_served_fraction(UAV_SETTINGS, 4) is None
        and optimal_served_fraction(UavSettings(coverage="snr"), 1) is None
    )
