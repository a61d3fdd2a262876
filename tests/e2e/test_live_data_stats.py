"""Statistics on a sealed fleet of real processes."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from e2e.conftest import Fleet
from fog_common.wire.api.requests import ListNodes
from foglearn import connection
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import poll
from support.broker import require_program
from support.data_stats import write_skewed_tables
from support.taps import record_traffic


@pytest.mark.slow
def test_findings_reach_the_operator_and_no_statistic_reaches_the_broker_or_a_log(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    files = list(write_skewed_tables(tmp_path).values())
    with Fleet(
        tmp_path / "fleet", 4, broker="mosquitto", backend="standin", sealed=True, start_agents=False, log_level="DEBUG"
    ) as fleet:
        for node, file, withhold in zip(fleet.agents, [*files, files[0]], ([], [], [], ["data_stats"]), strict=True):
            fleet.start_agent(node, datasets={"machines": str(file)}, policy={"withhold": withhold})
        with fleet.client(60.0) as client:
            poll(client, ListNodes(), lambda listed: len(listed.nodes) == 4)
            with record_traffic(fleet.broker_config) as traffic:
                stats = connection.Fleet(client, contextlib.ExitStack()).data_stats("machines")
        found = [(each.kind, *each.nodes) for each in stats.findings]
        assert found == [
            ("refused", "agent-4"),
            ("missing_values", "agent-2"),
            ("missing_class", "agent-2"),
            ("unit", "agent-3"),
        ]
        assert stats.rows == 1200 and stats.columns[0].histogram is not None and "automatic" in stats.columns[2].counts
        stats_payloads = [
            each.payload for each in traffic if b"StatsAnswer" in each.payload or b"StatsQuery" in each.payload
        ]
        assert (
            stats_payloads
            and not any(b"pressure" in payload for payload in stats_payloads)
            and not any(b"automatic" in each.payload for each in traffic)
        )
        assert not any("automatic" in fleet.log(name) for name in ("coordinator", *fleet.agents))
