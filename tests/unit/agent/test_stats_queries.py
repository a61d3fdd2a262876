"""Whose queries for statistics an agent answers, and that it measures each once."""

from __future__ import annotations

from typing import Any

import pytest

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import Log, MeasureDataset, SendControl
from fog_agent.shared.policy import Policy
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsRequest
from support.agent_core import COORDINATOR, new_core

FIRST, SECOND = (StatsQuery("ada", StatsRequest(query_id, "machines")) for query_id in ("t1", "t2"))


def send_query(core: AgentCore, query: StatsQuery) -> list[Any]:
    core.on_message(query, COORDINATOR, 2.0)
    return [
        effect.message if isinstance(effect, SendControl) else effect
        for effect in core.take_effects()
        if not isinstance(effect, Log)
    ]


def test_one_query_is_measured_at_a_time_and_a_lost_answer_is_sent_again():
    core, answer = (
        new_core(policy=Policy(operators=("ada",), jobs=("stats",), methods=("stats",))),
        StatsAnswer("pi-1", "t1", b"figures"),
    )
    assert send_query(core, FIRST) == [MeasureDataset(FIRST), StatsAnswer("pi-1", "t1")]
    assert send_query(core, FIRST) + send_query(core, SECOND) == [StatsAnswer("pi-1", "t1"), StatsAnswer("pi-1", "t2")]
    core.stats_queries.on_measured(answer)
    assert core.take_effects() == [SendControl(answer)] and send_query(core, FIRST) == [answer]
    assert send_query(core, SECOND)[0] == MeasureDataset(SECOND)


@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        ({"policy": Policy(withhold=("data_stats",))}, "withholds data_stats"),
        ({"policy": Policy(operators=("bob",))}, "no jobs from ada"),
        ({"policy": Policy(jobs=("gait-*",))}, "only jobs named gait-*"),
        ({"policy": Policy(methods=("fedavg",))}, "the methods fedavg"),
        ({"sealed_only": True}, "only sealed"),
    ],
)
def test_a_refused_query_opens_no_file(limits: dict[str, Any], reason: str):
    (answer,) = send_query(new_core(**limits), FIRST)
    assert reason in answer.refusal
