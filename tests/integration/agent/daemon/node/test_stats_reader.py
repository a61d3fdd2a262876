"""The agent's reader of statistics holds a data set between the two queries of an operator, and no longer."""

from __future__ import annotations

from queue import SimpleQueue

import msgspec
import psutil
import pytest

from fog_agent.daemon.node import data_stats
from fog_agent.shared.config import AgentConfig
from fog_common.config import convert
from fog_common.wire.data.data_stats import DatasetSummary, StatsQuery, StatsRequest
from support.data_stats import write_table

LIMITS = msgspec.msgpack.encode({"heat": (0.0, 100.0)})


def readers() -> list[psutil.Process]:
    return [child for child in psutil.Process().children() if "fog_learning.data.stats.answer" in child.cmdline()]


@pytest.fixture
def ask(tmp_path):
    """Each query makes the table longer by 100 rows, so `rows` shows when it was read."""
    answers, rows = SimpleQueue(), []
    reader, file = data_stats.StatsReader(answers.put), tmp_path / "a.csv"
    config = convert({"node": "pi-1", "broker": {"host": "127.0.0.1"}, "datasets": {"a": str(file)}}, AgentConfig)

    def ask(**request) -> DatasetSummary:
        rows.extend(range(100))
        write_table(file, {"heat": rows})
        reader.measure(config, StatsQuery("ada", StatsRequest("t", "a", **request)))
        return msgspec.msgpack.decode(answers.get(timeout=120).figures, type=DatasetSummary)

    return ask


def test_only_the_histograms_come_from_rows_that_were_read_before(ask):
    assert [ask().rows, ask().rows] == [100, 200]
    second = ask(limits=LIMITS)
    assert second.rows == 200 and second.columns["heat"].bin_runs and not readers()
    assert [ask().rows, ask(limits=LIMITS, label="heat").rows] == [400, 500]
    assert ask(with_patterns=True).rows == 600 and not readers()


def test_a_reader_that_waits_in_vain_ends_and_a_late_query_gets_a_new_one(ask, monkeypatch):
    monkeypatch.setattr(data_stats, "KEEP_READER_S", 0.2)
    ask()
    assert not psutil.wait_procs(readers(), timeout=30)[1]
    assert ask(limits=LIMITS).rows == 200
