"""A thin or flapping link: what it delays, what it loses, and when each end notices."""

from __future__ import annotations

import pytest

from fog_common.bus.base import BusEvent, Connected, Disconnected, Received, Will
from fog_sim.interfaces import Port
from fog_sim.links import WIRED, LinkModel
from fog_sim.network import Connection, SimBroker
from fog_sim.virtual_time import Kernel
from fog_testkit.bad_link import BadLink, LinkSchedule, OnOffCycle

LINK = LinkModel(up_bytes_s=10_000, down_bytes_s=20_000, latency_s=0.05)
WILL = Will(topic="will", payload=b"gone")
FOR_GOOD = OnOffCycle(on_s=10_000, off_s=1)


class Client:
    def __init__(self, broker: SimBroker, port: Port, *filters: str, will: Will | None = None) -> None:
        self.events: list[tuple[float, BusEvent]] = []
        self.bus = Connection(broker, port, lambda event: self.events.append((broker.kernel.now, event)), will)
        self.bus.subscribe(*filters)
        self.bus.start()

    def times(self, kind: type) -> list[float]:
        return [at for at, event in self.events if isinstance(event, kind)]

    def arrivals(self) -> dict[str, float]:
        return {event.topic: at for at, event in self.events if isinstance(event, Received)}


class Network:
    """A node with two connections behind a bad link, and a wired client. All are online at 1 s, when the first cycle
    begins.
    """

    def __init__(self, *cycles: OnOffCycle) -> None:
        self.kernel = Kernel()
        broker, port = SimBroker(self.kernel, seed=0), Port(LINK)
        self.link = broker.carriers[port] = BadLink(broker, LinkSchedule(LINK, cycles))
        self.agent, self.worker = Client(broker, port, will=WILL), Client(broker, port, "down")
        self.cloud = Client(broker, Port(WIRED), "up", "heartbeat", "will")
        self.kernel.run(1.0)
        self.link.start_flapping()


def test_a_heartbeat_does_not_wait_behind_the_model_of_another_connection():
    net = Network()
    net.worker.bus.publish("up", bytes(100_000))
    net.agent.bus.publish("heartbeat", bytes(100))
    net.kernel.run(60.0)
    assert net.cloud.arrivals() == pytest.approx({"heartbeat": 1.5, "up": 11.1}, abs=0.1)


def test_a_short_outage_delays_messages_without_a_disconnect():
    net = Network(OnOffCycle(on_s=5, off_s=6), FOR_GOOD)
    net.worker.bus.publish("up", bytes(100_000))
    net.kernel.run(60.0)
    assert net.cloud.arrivals() == pytest.approx({"up": 17.1}, abs=0.5)
    assert (net.worker.times(Disconnected), net.link.break_count) == ([], 0)


def test_a_longer_outage_loses_what_was_partly_sent_in_both_directions():
    net = Network(OnOffCycle(on_s=4, off_s=40), FOR_GOOD)
    net.worker.bus.publish("up", bytes(100_000))
    net.cloud.bus.publish("down", bytes(100_000))
    net.kernel.run(100.0)
    assert net.worker.arrivals() == {}
    assert net.cloud.arrivals() == pytest.approx({"will": 22.1}, abs=0.1), (
        "one and a half keepalives after the agent connected"
    )
    assert net.worker.times(Disconnected) == [13.0], "nothing was acknowledged for 8 s"
    assert 45.0 + net.link.schedule.handshake_s <= net.worker.times(Connected)[1] <= 48.0
    assert net.link.break_count == 1
    assert net.link.stats(net.worker.bus).outage_s == net.worker.times(Connected)[1] - 5.0


def test_a_node_that_is_back_before_the_broker_has_noticed_has_its_will_published_first():
    net = Network(OnOffCycle(on_s=1, off_s=12), FOR_GOOD)
    net.kernel.at(3.0, lambda: net.agent.bus.publish("heartbeat", b"lost"))
    net.kernel.run(100.0)
    assert net.agent.times(Disconnected) == [11.0]
    assert net.cloud.arrivals() == pytest.approx({"will": net.agent.times(Connected)[1]}, abs=0.01)
    assert net.worker.times(Disconnected) == [], "an idle connection has noticed nothing"


def test_the_on_off_cycle_repeats_indefinitely():
    net = Network(OnOffCycle(on_s=20, off_s=40))
    net.kernel.run(6010.0)
    assert len(net.link.outages) == net.link.break_count == len(net.worker.times(Connected)) - 1 == 100


def test_a_rate_is_known_only_after_a_backlog():
    net = Network()
    for second in range(2, 60):
        net.kernel.at(second, lambda: net.worker.bus.publish("up", bytes(1000)))
    net.kernel.run(60.0)
    assert net.link.stats(net.worker.bus).up_bytes_per_s is None
    net.worker.bus.publish("up", bytes(100_000))
    net.kernel.run(65.0)
    stats = net.link.stats(net.worker.bus)
    assert (stats.up_bytes_per_s, stats.down_bytes_per_s, stats.rtt_s) == (pytest.approx(10_000), None, 0.1)
    assert net.cloud.bus.stats is None, "other links tell their workers nothing"
