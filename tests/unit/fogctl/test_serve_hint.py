"""The hint to serve a model names the source that was recorded for it."""

from unittest.mock import Mock

import pytest

from fog_common.errors import ConfigError
from fog_common.wire.api.recordings import NodeRecordings, RecordingReport
from fog_common.wire.api.reports import ModelReport
from fog_common.wire.data.recordings import RecordedDataset
from fogctl import serve_hint
from fogctl.commands.jobs import follow_to_end
from fogctl.commands.status import _first_step
from support.statuses import status_of

PUMP = NodeRecordings(node="pi-1", datasets=(RecordedDataset(name="day", source="pump", kind="sensor"),))
PENDING = RecordingReport(pending=("pi-1", "pi-2"))


@pytest.mark.parametrize(
    ("replies", "option"),
    [
        ([PENDING, RecordingReport(nodes=(PUMP,), pending=("pi-2",))], " --source pump"),
        ([RecordingReport(nodes=(NodeRecordings(node="pi-1", absent="offline"),))], " --source SOURCE"),
        ([PENDING] * serve_hint.MAX_POLLS, " --source SOURCE"),
        ([ConfigError("no selected node has recorded a data set day")], ""),
    ],
)
def test_training_and_the_status_name_the_recorded_source(monkeypatch, replies, option):
    report = ModelReport(kind="anomalies", summary="Learned.")
    status = status_of("finished", 1, report=report, name="pumps", version="pumps:1", spec={"data": {"name": "day"}})
    monkeypatch.setattr(serve_hint, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr("fogctl.watching.follow_job", lambda *_, **__: status)
    models = Mock(versions=[Mock(model="pumps:1", set_aside=False)])
    client, session = Mock(ask=Mock(side_effect=[*replies, models, status, *replies])), Mock()
    session.out.json = False
    follow_to_end(session, client, "pumps", None)
    assert session.out.result.call_args.args[1][-1] == f"Next: `fogctl serve pumps{option}`"
    assert _first_step(client, [Mock()]).endswith(f"Next: `fogctl serve pumps{option}`")
