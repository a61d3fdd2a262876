"""A recording on a sealed fleet of real processes."""

from __future__ import annotations

import contextlib
import json
from itertools import count
from pathlib import Path

import pytest
from paho.mqtt import publish

from e2e.conftest import Fleet
from fog_common.wire.api.requests import ChangeRecording, ListNodes, ReadAudit, ReadRecordings
from foglearn import connection
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import poll
from support.broker import require_program


@pytest.mark.slow
def test_a_recording_outlives_its_agent_and_becomes_a_data_set_of_the_running_node(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    with Fleet(tmp_path, 1, broker="mosquitto", backend="standin", sealed=True, start_agents=False) as fleet:
        broker = fleet.broker_config
        options = {
            "sources": {"pump": {"mqtt": {"broker": "plant", "topic": "hall/pump"}}},
            "brokers": {"plant": {"host": broker.host, "port": broker.port}},
            "policy": {"record": {"sources": ["pump"], "max_mb": 0.01}},
        }
        fleet.start_agent("agent-1", **options)
        with fleet.client(60.0) as client:
            poll(client, ListNodes(), lambda listed: len(listed.nodes) == 1)
            start = ChangeRecording("start", "start", "day", "pump", duration_s=3600.0)
            (answer,) = poll(client, start, lambda report: not report.pending).nodes
            assert answer.datasets[0].recordings[0].state == "recording"
            fleet.kill("agent-1")
            fleet.start_agent("agent-1", **options)

            flows = count()

            def feed_until_announced(listed) -> bool:
                messages = [("hall/pump", json.dumps({"flow": next(flows)})) for _ in range(50)]
                publish.multiple(messages, broker.host, broker.port)
                return "day" in listed.nodes[0].datasets

            poll(client, ListNodes(), feed_until_announced)
            (dataset,) = poll(client, ReadRecordings("read"), lambda report: not report.pending).nodes[0].datasets
            (recording,) = dataset.recordings
            assert (recording.state, dataset.quantities) == ("stopped", ("flow",)) and "max_mb" in recording.reason
            assert connection.Fleet(client, contextlib.ExitStack()).data_stats("day").rows == recording.count
            poll(client, ChangeRecording("delete", "delete", "day"), lambda report: not report.pending)
            poll(client, ListNodes(), lambda listed: "day" not in listed.nodes[0].datasets)
            subjects = [entry.what for entry in client.ask(ReadAudit()).entries]
            assert subjects == ["day action=start source=pump duration_s=3600.0", "day action=delete"]
