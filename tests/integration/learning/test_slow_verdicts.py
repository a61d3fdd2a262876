"""A node's alarms over weeks: they are those of the log's replay, and a verdict leaves the recent baseline sharp."""

import numpy as np
import pandas as pd
from bench.sums.replay import Replay

from fog_learning.job.table_format import TableFormat
from foglearn.log_replay import LogReplay
from support.machines import hall, pump
from support.sensors import START

DAY = 48
WEEK = 7 * DAY


def log(flow):
    """Return a reading each half hour, with these offsets of the flow after a normal week."""
    table = pump(WEEK + len(flow))
    table["flow"] += np.append(np.zeros(WEEK), flow)
    return hall(a=table.assign(time=pd.to_datetime(START + table.index * 86_400 // DAY, unit="s")))


def test_a_logs_replay_gives_the_alarms_of_a_live_node(tmp_path):
    flow = np.interp(np.arange(50 * DAY) / DAY, [4, 34], [0, 4])
    flow[2 * DAY : 2 * DAY + 8] -= 20
    flow[38 * DAY :] += 30
    table = log(flow)
    node = Replay(tmp_path, table[:WEEK])
    node.feed(table[WEEK:])
    table[WEEK:].to_parquet(file := tmp_path / "later.parquet", index=False)
    listed = LogReplay(node.model, [file], TableFormat()).report()["alarms"]
    live = [(each.kind, each.started_at, each.count) for each in node.alarms]
    assert [
        (each["kind"], pd.Timestamp(each["start"][:19]).timestamp(), each["occurrences"]) for each in listed
    ] == live
    kinds = [kind for kind, _, _ in live]
    assert kinds[0] == kinds[-1] == "anomaly" and "slow" in kinds, live


def test_a_slow_change_that_is_called_normal_ends_and_faults_still_alarm(tmp_path):
    flow = np.interp(np.arange(44 * DAY) / DAY, [0, 25], [0, 3])
    flow[-20:] -= 10
    table = log(flow)
    node, settled = Replay(tmp_path, table[:WEEK]), WEEK + 34 * DAY
    node.feed(table[WEEK:settled])
    assert node.alarms[-1].kind == "slow" and node.alarms[-1].ended_at is None
    count = len(node.alarms)
    assert node.close(count, "normal") == ""
    node.refit()
    node.restart()
    assert not any(is_anomaly for _, _, is_anomaly in node.feed(table[settled:-20])[2:])
    node.feed(table[-20:])
    assert [each.kind for each in node.alarms[count:]] == ["anomaly"] and node.alarms[count - 1].ended_at
