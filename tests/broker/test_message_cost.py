"""The fixed costs that a worker measures at preflight."""

from __future__ import annotations

import socket
from functools import partial
from itertools import count
from pathlib import Path

from fog_agent.worker.checkpoint_store import measure_checkpoint_seconds
from fog_agent.worker.message_cost import PROBE_MESSAGES, measure_message_seconds
from fog_common.bus.base import BrokerConfig
from fog_common.bus.mqtt import MqttBus
from fog_common.wire import topics
from support.broker import TIMEOUT_S

TOPIC = topics.message_cost_probe("main", "home", "pi-1", "digits")


def test_each_message_passes_the_broker_and_is_timed(address: BrokerConfig):
    ticks = count(0.0, 0.25)
    assert measure_message_seconds(partial(MqttBus, address, "pi-1"), TOPIC, partial(next, ticks), TIMEOUT_S) == 0.25
    assert next(ticks) == 0.25 * (PROBE_MESSAGES + 1)


def test_without_a_broker_the_cost_is_unknown():
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        assert (
            measure_message_seconds(
                partial(MqttBus, BrokerConfig(host="127.0.0.1", port=holder.getsockname()[1]), "pi-1"), TOPIC
            )
            is None
        )


def test_measuring_checkpoint_time_leaves_no_files_and_gives_none_on_a_broken_disk(tmp_path: Path):
    assert measure_checkpoint_seconds(tmp_path)
    assert not list(tmp_path.iterdir())
    assert measure_checkpoint_seconds(tmp_path / "missing") is None
