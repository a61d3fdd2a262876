"""The bus with a paho that lacks a private name."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import paho.mqtt.client as paho
import pytest

from fog_common.bus import connection, paho_client
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Connected, Disconnected
from fog_common.bus.mqtt import MqttBus
from foglearn.fleet.broker import Broker
from support.broker import Inbox
from support.renaming import reimport_renamed

PRIVATE = [("_sock_recv",), ("_sock_send",), ("_loop_rc_handle",), ("_send_pingreq",), ("_do_on_publish",)]


@pytest.fixture
def without(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    def rename(*names: str) -> None:
        reimport_renamed(monkeypatch, paho, *names)
        monkeypatch.setattr(connection, "client_class", reimport_renamed(monkeypatch, paho_client).client_class)

    return rename


def test_the_tested_paho_needs_no_fallback() -> None:
    assert paho_client.client_class() is paho_client.PahoClient


@pytest.mark.parametrize("names", PRIVATE, ids=lambda names: names[0])
def test_the_fallback_client_delivers_in_order_and_notices_a_lost_broker(
    names: tuple[str, ...], without: Callable[..., None], broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    without(*names)
    payloads = [bytes(range(256)) * 8192, b"", *(b"%d" % number for number in range(100))]
    with closing(
        MqttBus(BrokerConfig(port=broker.port), "plain", inbox := Inbox(), backoff=Backoff(initial_s=60.0))
    ) as bus:
        bus.subscribe("t", qos=1)
        bus.start()
        inbox.next(Connected)
        for qos in (1, 0):  # in this order no acknowledgement is left to write when the broker stops
            for payload in (*payloads, b"end"):
                bus.publish("t", payload, qos)
            assert inbox.payloads_before(b"end") == payloads
        broker.stop()
        assert "closed the connection" in inbox.next(Disconnected).reason
    assert sum("this paho-mqtt has no" in record.message for record in caplog.records) == 1
