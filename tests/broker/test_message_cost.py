"""The fixed costs that a worker measures at preflight."""

from __future__ import annotations

import socket
from functools import partial
from itertools import count
from pathlib import Path

from fog_agent.worker.checkpoint_store import save_seconds
from fog_agent.worker.message_cost import MESSAGES, message_seconds
from fog_common.bus.base import BrokerConfig
from fog_common.bus.mqtt import MqttBus
from fog_common.wire import topics
from support.broker import PATIENCE_S

TOPIC = topics.rally("main", "home", "pi-1", "digits")


def test_each_message_passes_the_broker_and_is_timed(address: BrokerConfig):
    ticks = count(0.0, 0.25)
    assert message_seconds(partial(MqttBus, address, "pi-1"), TOPIC, partial(next, ticks), PATIENCE_S) == 0.25
    assert next(ticks) == 0.25 * (MESSAGES + 1)


def test_without_a_broker_the_cost_is_unknown():
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        assert message_seconds(partial(MqttBus, BrokerConfig(host="127.0.0.1", port=holder.getsockname()[1]), "pi-1"), TOPIC) is None


def test_trial_saves_leave_nothing_behind_and_a_broken_disk_gives_no_figure(tmp_path: Path):
    assert save_seconds(tmp_path)
    assert not list(tmp_path.iterdir())
    assert save_seconds(tmp_path / "missing") is None
