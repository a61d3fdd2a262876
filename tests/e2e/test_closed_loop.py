"""Four faults from the closed-loop serving campaign of `make chaos`, and a check that its verdict detects violations."""

from __future__ import annotations

from pathlib import Path

import pytest
from bench.chaos.serving.model import expected_digest
from bench.chaos.serving.scenarios import run_episodes
from bench.chaos.serving.verdict import FAULTY_NODE, HEALTHY_NODE, Episode, Reply, RequestRecord, format_table

from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program

FAULTS = ("worker killed", "broker killed", "rollout", "rollback")


@pytest.mark.slow
def test_every_request_gets_the_right_answer_or_an_error_through_kills_and_rollouts(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    episodes = list(run_episodes(tmp_path, FAULTS, downtime_s=0.0, canary_requests=5, pause_s=0.03))
    assert [
        reason for episode in episodes for reason in episode.violations(20.0)
    ] == []  # a loaded machine may wake a client long after its deadline
    assert {call.reply.kind for call in episodes[0].calls} >= {"answer", "closed"}
    assert {call.reply.version for call in episodes[-1].calls} >= {1, 2} and "| rollback | 1 |" in format_table(
        episodes
    )


def answer(version: int = 1, client: int = 0, of_version: int = 0, computed: bool = False) -> Reply:
    return Reply("answer", HEALTHY_NODE, version, expected_digest(client, 7, of_version or version), computed)


@pytest.mark.parametrize(
    ("replies", "began", "took_s", "why"),
    [
        ([answer(client=1)], 1, 0, "not the answer of version 1"),
        ([answer(1, of_version=2)], 1, 0, "not the answer of version 1"),
        ([answer(3)], 1, 0, "version 3 answered"),
        ([answer(1)], 11, 0, "version 1 answered"),
        ([answer(1), answer(2)], 1, 0, "computed again"),
        ([answer(), answer(computed=True)], 1, 0, "computed again"),
        ([Reply("deadline")], 1, 3, "deadline after 3.00 s"),
        ([Reply("closed", HEALTHY_NODE)], 1, 0, "closed"),
        ([Reply("unavailable", HEALTHY_NODE)], 1, 0, "unavailable"),
        ([Reply("closed", FAULTY_NODE)], 11, 0, "closed"),
    ],
)
def test_the_verdict_reports_each_kind_of_violation(replies: list[Reply], began: float, took_s: float, why: str):
    (found,) = Episode(
        "fault", 0.0, 10.0, 1, 2, True, [RequestRecord(0, 7, began, began + took_s, reply) for reply in replies]
    ).violations(2.0)
    assert why in found
