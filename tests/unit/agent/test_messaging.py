"""The agent's messaging, called directly: which messages reach the core, and how outgoing ones are published."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_agent.daemon.effects import ProbeLink, PublishPresence, SendControl
from fog_agent.daemon.messaging import AgentMessaging
from fog_common.bus.base import Connected, Disconnected, Received
from fog_common.errors import WireError
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.messages import ControlMessage, Goodbye, Heartbeat, Identify, Presence, Probe
from fog_common.wire.protocol import PROTOCOL
from support.agent_core import desired_job, desired_state, effect_names, new_core

PRESENCE = topics.PRESENCE.format(fleet="main", node="pi-1")


def presence(nonce: str, online: bool, retain: bool) -> Received:
    return Received(PRESENCE, messages.encode(Presence("pi-1", nonce, online)), retain)


def test_heartbeats_and_probes_use_qos_0_and_other_messages_qos_1():
    messaging = AgentMessaging("main", new_core())

    def published(message: ControlMessage) -> tuple[str, int, bool]:
        ((topic, payload, qos, retain),) = messaging.messages_for(SendControl(message))
        assert messages.decode(payload) == message
        return topic, qos, retain

    outbox = topics.to_coordinator("main", "pi-1")
    assert published(Heartbeat("pi-1", "n1")) == (outbox, 0, False)
    assert published(Goodbye("pi-1", "n1")) == (outbox, 1, False)
    shown = Presence("pi-1", "n1", online=True)
    assert messaging.messages_for(PublishPresence(shown)) == [(PRESENCE, messages.encode(shown), 1, True)]
    ((topic, _, qos, retain),) = messaging.messages_for(ProbeLink(Probe(1, b"")))
    assert (topic, qos, retain) == (topics.inbox("main", "home", "pi-1", "pi-1", "home", topics.CONTROL), 0, False)


def test_a_message_is_cut_into_parts_that_the_broker_takes():
    messaging = AgentMessaging("main", new_core(connected=False))
    messaging.on_bus_event(0.0, Connected(max_payload=20_000))
    long = Heartbeat("pi-1", "n1", gauges={f"gauge {number:04}": 1.0 for number in range(2300)})
    assert len(messaging.messages_for(SendControl(long))) == 3
    assert len(messaging.messages_for(ProbeLink(Probe(1, bytes(15_000))))) == 1


def test_the_orders_of_a_coordinator_with_another_protocol_change_nothing_but_a_warning():
    core = new_core()
    messaging, topic = AgentMessaging("main", core), topics.from_coordinator("main", core.profile.site, "pi-1")

    def receive(desired):
        messaging.on_bus_event(2.0, Received(topic, messages.encode(desired)))

    receive(desired_state(1, desired_job("a")))
    receive(replace(desired_state(2), protocol=PROTOCOL - 1))
    assert core.jobs["a"].desired and core.profile.warnings[0].endswith("upgrade the coordinator")
    receive(desired_state(3, desired_job("a")))
    assert not core.profile.warnings


def test_the_last_will_is_an_offline_presence_with_the_current_nonce():
    will = AgentMessaging("main", new_core()).last_will
    assert (will.topic, will.qos, will.retain) == (PRESENCE, 1, True)
    assert messages.decode(will.payload) == Presence("pi-1", "n1", online=False)


def test_a_retained_presence_of_an_earlier_process_is_not_taken_for_another_agent():
    core = new_core()
    messaging = AgentMessaging("main", core)
    messaging.on_bus_event(2.0, presence("n0", online=True, retain=True))
    assert core.take_effects() == []
    messaging.on_bus_event(2.0, presence("n0", online=True, retain=False))
    (warning,) = core.take_effects()
    assert "another agent uses the name pi-1" in warning.text


def test_a_retained_offline_presence_causes_an_announcement():
    core = new_core()
    AgentMessaging("main", core).on_bus_event(2.0, presence("n0", online=False, retain=True))
    core.on_timer(3.0)
    assert effect_names(core.take_effects())[0] == "Announce"


def test_empty_messages_are_ignored_and_malformed_ones_rejected_with_a_reason():
    messaging = AgentMessaging("main", new_core())
    messaging.on_bus_event(1.0, Received(PRESENCE, b""))
    for topic, payload, reason in ((PRESENCE, b"\xff", "malformed"), ("somewhere/else", b"", "unknown_topic")):
        with pytest.raises(WireError) as refused:
            messaging.on_bus_event(1.0, Received(topic, payload))
        assert refused.value.reason == reason


def test_a_control_message_from_another_node_is_rejected_undecoded():
    core = new_core()
    messaging = AgentMessaging("main", core)
    messaging.on_bus_event(1.0, Received(topics.inbox("main", "home", "pi-1", "pi-2", "home", topics.CONTROL), b"\xff"))
    assert core.rejected_messages == 1 and core.take_effects() == []


def test_connection_events_and_coordinator_messages_reach_the_core():
    core = new_core(connected=False)
    messaging = AgentMessaging("main", core)
    messaging.on_bus_event(1.0, Connected())
    assert core.connected
    core.on_timer(2.0)
    core.take_effects()
    messaging.on_bus_event(3.0, Received(topics.from_coordinator("main", "home", "pi-1"), messages.encode(Identify())))
    core.on_timer(4.0)
    assert effect_names(core.take_effects())[0] == "Announce"
    messaging.on_bus_event(5.0, Disconnected("gone"))
    assert not core.connected
