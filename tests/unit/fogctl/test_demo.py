"""The JSON of the demo and the columns of a picture."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from fog_common.wire.api.json_form import RESERVED_METRIC_NAMES
from fogctl import staying_demo
from fogctl.commands.demo import summary_json
from fogctl.show.plot import series_by_name
from support.statuses import PRIMARY_METRICS, status_of


def test_keys_beside_the_primary_metrics_are_reserved_names() -> None:
    status = status_of("finished", 3)
    data = summary_json(status, "mosquitto", 4)
    for keys in (data, data["history"][0], series_by_name(status)):
        assert keys.keys() - {figure.name for figure in PRIMARY_METRICS} <= RESERVED_METRIC_NAMES


def test_a_demo_that_stays_invites_ctrl_c_only_when_its_last_thread_has_started(monkeypatch) -> None:
    bus = Mock()
    monkeypatch.setattr(staying_demo, "MqttBus", lambda *_: bus)
    with pytest.raises(KeyboardInterrupt):
        staying_demo.show_events_for_ever(Mock(), Mock(), welcome=Mock(side_effect=KeyboardInterrupt))
    assert [call[0] for call in bus.method_calls] == ["subscribe", "start", "close"]
