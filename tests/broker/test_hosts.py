"""`broker.hosts`: a client moves between the nodes of a cluster, for which two mosquittos stand."""

from contextlib import closing

import pytest

from fog_common import config
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Connected, Disconnected
from fog_common.bus.mqtt import MqttBus
from fog_common.bus.tls import check_plain_text
from fog_common.errors import ConfigError
from fog_common.system.ports import free_port
from foglearn.fleet.broker import Broker
from support.broker import Inbox, first_event


def test_a_client_skips_dead_hosts_silently_and_fails_over_with_its_subscriptions(broker):
    other, inbox = free_port(), Inbox()
    access = BrokerConfig(port=broker.port, hosts=("127.0.0.1:1", f"127.0.0.1:{other}", "127.0.0.1"))
    assert all(isinstance(first_event(access), Connected) for _ in range(8))
    with closing(MqttBus(access, "test", inbox, backoff=Backoff(initial_s=0.01))) as bus:
        bus.subscribe("a")
        bus.start()
        inbox.next(Connected)
        with Broker.start("mosquitto", other):
            broker.kill()
            inbox.next(Connected)
            bus.publish("a", b"end", 1)
            assert inbox.payloads_before(b"end") == [] and inbox.count(Disconnected) == 1
    assert "cannot reach" in first_event(access).reason


def test_every_entry_of_broker_hosts_is_validated():
    with pytest.raises(ConfigError, match=r"expected HOST or HOST:PORT.*fog:\*\*\*@"):
        config.convert({"hosts": ["a", "mqtt://fog:secret@b"]}, BrokerConfig)
    with pytest.raises(ConfigError, match="plain text"):
        check_plain_text(BrokerConfig(hosts=("127.0.0.1", "192.0.2.1")))
