"""What every bus does, in memory and on the wire: one suite over MemoryBus and MqttBus with each broker that we start."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

import pytest

from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Bus, BusEvent, Connected, Disconnected, Received, Will
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import TooLarge
from foglearn.fleet.broker import Broker, find_mosquitto
from support.broker import Inbox, require_program, start_nats
from support.memory_bus import MemoryBroker, MemoryBus, matches

FAST_BACKOFF = {"initial_s": 0.05, "max_s": 0.2}


class AnyBus(Bus, Protocol):
    @property
    def queued_bytes(self) -> int: ...
    @property
    def dropped(self) -> int: ...


class Rig(Protocol):
    max_payload: int

    def bus(
        self, client_id: str, on_event: Callable[[BusEvent], None], will: Will | None = None, **options: Any
    ) -> AnyBus: ...
    def crash(self, bus: Any) -> None: ...
    def stop(self) -> None: ...
    def start(self) -> None: ...


class MemoryRig:
    max_payload = 4096

    def __init__(self) -> None:
        self.broker = MemoryBroker(max_payload=self.max_payload)

    def bus(
        self,
        client_id: str,
        on_event: Callable[[BusEvent], None],
        will: Will | None = None,
        *,
        claim_topic: str = "",
        **options: Any,
    ) -> AnyBus:
        if "max_control_messages" in options:
            options["max_control"] = options.pop("max_control_messages")
        return MemoryBus(self.broker, client_id, on_event, will, **options)  # the client id serves as the claim

    def crash(self, bus: MemoryBus) -> None:
        bus.abandon()

    def stop(self) -> None:
        self.broker.stop()

    def start(self) -> None:
        self.broker.start()


class MqttRig:
    max_payload = 4096

    def __init__(self, start: Callable[[int], Broker]) -> None:
        self.start_on = start
        self.broker = start(0)
        self.buses: list[MqttBus] = []

    def bus(
        self, client_id: str, on_event: Callable[[BusEvent], None], will: Will | None = None, **options: Any
    ) -> AnyBus:
        config = BrokerConfig(host=self.broker.host, port=self.broker.port, max_payload_bytes=self.max_payload)
        self.buses.append(MqttBus(config, client_id, on_event, will, backoff=Backoff(**FAST_BACKOFF), **options))
        return self.buses[-1]

    def crash(self, bus: MqttBus) -> None:
        """End the connection without a DISCONNECT."""
        bus._connection._client.socket().shutdown(socket.SHUT_RDWR)  # type: ignore[union-attr]

    def stop(self) -> None:
        self.broker.kill()

    def start(self) -> None:
        self.broker = self.start_on(self.broker.port)

    def close(self) -> None:
        for bus in self.buses:
            bus.close()
        self.broker.stop()


@pytest.fixture(params=["memory", "mosquitto", "embedded", "nats"])
def rig(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Rig]:
    log = tmp_path / "broker.log"
    if request.param == "memory":
        yield MemoryRig()
        return
    if request.param == "mosquitto":
        require_program("mosquitto", find_mosquitto())
    if request.param == "embedded":
        pytest.importorskip("amqtt")
    rig = MqttRig(
        (lambda port: start_nats(tmp_path, port))
        if request.param == "nats"
        else (lambda port: Broker.start(request.param, port, log=log))
    )
    yield rig
    rig.close()


def start_bus(
    rig: Rig, client_id: str, *filters: str, qos: int = 1, will: Will | None = None, **options: Any
) -> tuple[AnyBus, Inbox]:
    """A started bus, connected, with these subscriptions confirmed."""
    inbox = Inbox()
    bus = rig.bus(client_id, inbox, will, **options)
    bus.subscribe(*filters, qos=qos)
    bus.start()
    inbox.next(Connected)
    return bus, inbox


@pytest.mark.parametrize("qos", [0, 1])
def test_messages_on_one_topic_arrive_in_order(rig: Rig, qos: int) -> None:
    _, inbox = start_bus(rig, "ada", "a/+/c", qos=qos)
    bob, _ = start_bus(rig, "bob")
    for number in range(200):
        bob.publish("a/b/c", b"%d" % number, qos)
    bob.publish("a/b/c", b"end", qos)
    assert inbox.payloads_before(b"end") == [b"%d" % number for number in range(200)]


def test_a_bytearray_or_memoryview_is_copied_when_published(rig: Rig) -> None:
    ada, inbox = start_bus(rig, "ada", "a")
    buffer = bytearray(b"0123456789")
    ada.publish("a", buffer)
    ada.publish("a", memoryview(buffer)[2:5])
    buffer[:] = b"overwritten"
    ada.publish("a", b"end")
    assert inbox.payloads_before(b"end") == [b"0123456789", b"234"]
    assert all(type(payload) is bytes for payload in inbox.payloads())


def test_wildcards_choose_what_arrives(rig: Rig) -> None:
    ada, inbox = start_bus(rig, "ada", "one/+/x", "many/#", "exact")
    for topic in ("one/1/x", "one/1/y", "one/1/2/x", "many/1", "many/1/2/3", "many", "exact", "exact/1", "other"):
        ada.publish(topic, topic.encode(), 1)
    expected = {b"one/1/x", b"many/1", b"many/1/2/3", b"many", b"exact"}
    assert {inbox.next(Received).payload for _ in expected} == expected  # order is promised within a topic only
    ada.publish("exact", b"end", 1)
    assert inbox.payloads_before(b"end") == []


def test_a_filter_can_be_subscribed_and_unsubscribed_while_connected(rig: Rig) -> None:
    ada, inbox = start_bus(rig, "ada", "mark")
    ada.publish("late", b"before", 1)
    ada.publish("mark", b"ready", 1)
    assert inbox.payloads_before(b"ready") == []
    ada.subscribe("late", qos=1)
    ada.publish("late", b"during", 1)
    assert inbox.next(Received).payload == b"during"
    ada.unsubscribe("late")
    ada.publish("late", b"after", 1)
    ada.publish("mark", b"end", 1)
    assert inbox.payloads_before(b"end") == []


def test_a_later_subscriber_receives_the_last_retained_message(rig: Rig) -> None:
    ada, inbox = start_bus(rig, "ada", "mark")
    ada.publish("state/ada", b"old", 1, retain=True)
    ada.publish("state/ada", b"new", 1, retain=True)
    ada.publish("mark", b"end", 1)
    inbox.payloads_before(b"end")
    _, late = start_bus(rig, "bob", "state/ada")
    assert late.next(Received) == Received("state/ada", b"new", True)


def test_clients_that_start_together_all_connect_and_receive_only_their_own_topics(rig: Rig) -> None:
    ada, inbox = start_bus(rig, "ada", "mark", *(f"state/{number}" for number in range(20)))
    for number in range(20):
        ada.publish(f"state/{number}", b"for ada", 1, retain=True)
    ada.publish("mark", b"end", 1)
    inbox.payloads_before(b"end")
    inboxes = {f"node-{number}": Inbox() for number in range(12)}
    for name, inbox in inboxes.items():
        bus = rig.bus(name, inbox)
        bus.subscribe(name, qos=1)
        bus.start()
    assert [type(inbox.next(object)) for inbox in inboxes.values()] == [Connected] * 12
    for name, inbox in inboxes.items():
        ada.publish(name, b"end", 1)
        assert inbox.payloads_before(b"end") == []


def test_the_will_is_published_after_a_crash_and_not_after_a_close(rig: Rig) -> None:
    _, inbox = start_bus(rig, "watcher", "will/+", "mark")
    crashed, _ = start_bus(rig, "crashed", will=Will(topic="will/crashed", payload=b"offline", retain=False))
    closed, _ = start_bus(rig, "closed", will=Will(topic="will/closed", payload=b"offline", retain=False))
    closed.close()
    rig.crash(crashed)
    assert inbox.next(Received) == Received("will/crashed", b"offline")
    bob, _ = start_bus(rig, "bob")
    bob.publish("mark", b"end", 1)
    assert inbox.payloads_before(b"end") == []


def test_the_final_message_is_sent_before_the_connection_closes(rig: Rig) -> None:
    _, inbox = start_bus(rig, "watcher", "will/ada", "mark")
    ada, _ = start_bus(rig, "ada", will=Will(topic="will/ada", payload=b"crashed"))
    ada.publish("mark", b"last words", 1)
    ada.close(Will(topic="will/ada", payload=b"left in order"))
    ada.close(Will(topic="will/ada", payload=b"not twice"))
    assert {inbox.next(Received).payload, inbox.next(Received).payload} == {b"last words", b"left in order"}


def test_subscriptions_are_restored_after_a_broker_restart(rig: Rig) -> None:
    ada, inbox = start_bus(rig, "ada", "a/#", qos=1)
    ada.subscribe("b/+", qos=1)
    rig.stop()
    inbox.next(Disconnected)
    rig.start()
    inbox.next(Connected)
    ada.publish("a/1", b"one", 1)
    ada.publish("b/1", b"two", 1)
    assert {inbox.next(Received).payload, inbox.next(Received).payload} == {b"one", b"two"}


def test_while_offline_qos_1_is_kept_up_to_a_bound_and_qos_0_is_not(rig: Rig) -> None:
    ada, inbox = start_bus(rig, "ada", "a", max_control_messages=5)
    rig.stop()
    inbox.next(Disconnected)
    for number in range(8):
        ada.publish("a", b"%d" % number, 1)
    ada.publish("a", b"gone", 0)
    assert (ada.queued_bytes, ada.dropped) == (5, 4)
    rig.start()
    inbox.next(Connected)
    ada.publish("a", b"end", 1)
    assert inbox.payloads_before(b"end") == [b"3", b"4", b"5", b"6", b"7"]


def test_messages_published_before_start_are_delivered(rig: Rig) -> None:
    inbox = Inbox()
    ada = rig.bus("ada", inbox)
    ada.subscribe("a", qos=1)
    ada.publish("a", b"early", 1)
    ada.start()
    inbox.next(Connected)
    ada.publish("a", b"end", 1)
    assert inbox.payloads_before(b"end") == [b"early"]
    ada.close()


def test_an_oversized_payload_is_refused_with_its_size_and_the_bus_goes_on(rig: Rig) -> None:
    ada, inbox = start_bus(rig, "ada", "a")
    with pytest.raises(TooLarge) as caught:
        ada.publish("a", bytes(rig.max_payload + 1), 1)
    assert (caught.value.size_bytes, caught.value.limit_bytes) == (rig.max_payload + 1, rig.max_payload)
    with pytest.raises(TooLarge):
        ada.publish("a", memoryview(bytes(8 * rig.max_payload)).cast("d"), 0)
    ada.publish("a", bytes(rig.max_payload), 1)
    ada.publish("a", b"end", 1)
    assert [len(payload) for payload in inbox.payloads_before(b"end")] == [rig.max_payload]


def test_the_connected_event_carries_the_maximum_payload(rig: Rig) -> None:
    inbox = Inbox()
    ada = rig.bus("ada", inbox)
    ada.start()
    assert inbox.next(Connected) == Connected(rig.max_payload)
    ada.close()


def test_publishing_to_a_wildcard_or_empty_topic_is_refused(rig: Rig) -> None:
    ada, _ = start_bus(rig, "ada")
    for topic in ("", "a/+/b", "a/#"):
        with pytest.raises(ValueError, match="not a topic"):
            ada.publish(topic, b"x")


def test_a_handler_that_raises_does_not_stop_the_bus(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    inbox = Inbox()

    def clumsy(event: BusEvent) -> None:
        inbox(event)
        raise RuntimeError("a bug in the handler")

    ada = rig.bus("ada", clumsy)
    ada.subscribe("a", qos=1)
    ada.start()
    inbox.next(Connected)
    ada.publish("a", b"one", 1)
    ada.publish("a", b"end", 1)
    assert inbox.payloads_before(b"end") == [b"one"]
    ada.close()
    assert caplog.text.count("handler failed on") >= 3


def test_a_handler_may_publish_and_subscribe(rig: Rig) -> None:
    inbox = Inbox()

    def answer(event: BusEvent) -> None:
        inbox(event)
        if isinstance(event, Received) and event.topic == "question":
            echo.subscribe("more", qos=1)
            echo.publish("more", b"answer to " + event.payload, 1)

    echo = rig.bus("echo", answer)
    echo.subscribe("question", qos=1)
    echo.start()
    inbox.next(Connected)
    asker, _ = start_bus(rig, "asker")
    asker.publish("question", b"it", 1)
    assert inbox.next(Received, lambda event: event.topic == "more").payload == b"answer to it"
    echo.close()


def test_a_handler_may_close_the_bus(rig: Rig) -> None:
    inbox = Inbox()

    def leave(event: BusEvent) -> None:
        if isinstance(event, Received):
            ada.close(Will(topic="gone", payload=b"by myself", retain=False))
        inbox(event)

    _, watcher = start_bus(rig, "watcher", "gone")
    ada = rig.bus("ada", leave)
    ada.subscribe("a", qos=1)
    ada.start()
    inbox.next(Connected)
    ada.publish("a", b"go", 1)
    assert watcher.next(Received).payload == b"by myself"
    assert inbox.next(Disconnected).reason == "closed"


def test_the_newer_of_two_connections_with_the_same_claim_stays(rig: Rig) -> None:
    _, older = start_bus(rig, "twin", "a", claim_topic="seats/twin")
    newer_bus, newer = start_bus(rig, "twin", "a", claim_topic="seats/twin")
    assert "'twin'" in older.next(Disconnected).reason
    for number in range(200):
        newer_bus.publish("a", b"%d" % number, 1)
    newer_bus.publish("a", b"end", 1)
    assert len(newer.payloads_before(b"end")) == 200
    assert (older.count(Connected), newer.count(Disconnected)) == (1, 0)


def test_a_bus_can_be_closed_twice_before_start_and_never_connects(rig: Rig) -> None:
    inbox = Inbox()
    ada = rig.bus("ada", inbox)
    ada.close()
    ada.close()
    ada.start()
    assert inbox.count(Connected) == 0


@pytest.mark.parametrize(
    ("pattern", "topic", "yes"),
    [
        ("a/b", "a/b", True),
        ("a/+", "a/b", True),
        ("a/+", "a", False),
        ("a/+", "a/b/c", False),
        ("+/+", "/b", True),
        ("a/#", "a", True),
        ("a/#", "a/b/c", True),
        ("a/#", "ab", False),
        ("#", "a/b", True),
        ("#", "$SYS/x", False),
        ("+/x", "$SYS/x", False),
        ("a/b/c", "a/b", False),
    ],
)
def test_matching_follows_mqtt(pattern: str, topic: str, yes: bool) -> None:
    assert matches(pattern, topic) is yes
