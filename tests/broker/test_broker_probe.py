"""`fog-agent check` accepts the demo's embedded broker, which sends retained messages to a client unasked."""

from __future__ import annotations

from contextlib import closing

from fog_agent.commands.broker_probe import probe_broker
from fog_common.bus.base import BrokerConfig, Connected, Received
from fog_common.bus.mqtt import MqttBus
from foglearn.fleet.broker import Broker
from support.broker import Inbox


def test_a_retained_message_that_comes_first_does_not_fail_the_probe():
    inbox = Inbox()
    with Broker.start("embedded") as broker:
        config = BrokerConfig(port=broker.port)
        with closing(MqttBus(config, "other", inbox)) as other:
            other.subscribe("hall/#", qos=1)
            other.start()
            inbox.next(Connected)
            other.publish("hall/status", b"alive", qos=1, retain=True)
            inbox.next(Received)
            text, refused_filters = probe_broker(config, "pi-1", ["inbox/pi-1"])
    assert text.startswith(f"answers at 127.0.0.1:{broker.port}")
    assert refused_filters == ()
