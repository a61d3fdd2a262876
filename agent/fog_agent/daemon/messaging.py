"""Translates between the MQTT bus and the agent's core, without doing any I/O itself.

Incoming messages are checked, decoded and passed to it. Its effects are encoded as MQTT messages. The daemon and the
simulator drive it in the same way:

1. Subscribe to `topic_filters`, and register `last_will` with the connection.
2. Pass every bus event to `on_bus_event`.
3. For every `PublishEffect`, publish what `messages_for` returns.
4. Publish `last_will` when closing the connection.
"""

from __future__ import annotations

from typing import NamedTuple

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import ProbeLink, PublishPresence, SendControl, SendFileFrame
from fog_common.bus.base import BusEvent, Connected, Disconnected, Received, Will
from fog_common.ids import COORDINATOR
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.fragments import ControlCodec, min_known_limit
from fog_common.wire.control.heartbeat_delta import DeltaWriter
from fog_common.wire.control.logs import LogChunk
from fog_common.wire.control.messages import Announce, ControlMessage, Heartbeat, HeartbeatDelta, Presence, Probe
from fog_common.wire.data.data_stats import StatsAnswer
from fog_common.wire.data.examples import ExampleAnswer
from fog_common.wire.serving.alarms import AlarmReport

PublishEffect = SendControl | PublishPresence | ProbeLink | SendFileFrame


class OutgoingMessage(NamedTuple):
    """The arguments of one Bus.publish."""

    topic: str
    payload: bytes
    qos: int
    retain: bool


class AgentMessaging:
    """Encodes and decodes the messages on an agent's connection. The caller owns the core and takes its effects."""

    def __init__(self, fleet: str, core: AgentCore) -> None:
        node, site = core.node, core.profile.site
        self._core = core
        self._codec = ControlCodec(core.nonce)  # the nonce tells this run of the agent from others
        self._delta_writer = DeltaWriter()
        """Shortens a heartbeat to a `HeartbeatDelta`, which carries only what has changed."""
        self._max_payload_bytes = 0
        """The broker's announced payload limit, or 0 if it is unknown."""
        self._presence_topic = topics.PRESENCE.format(fleet=fleet, node=node)
        """The topic of the presence, a retained message that says whether the node is online."""
        self._control_topic = topics.to_coordinator(fleet, node)
        self._files_topic = topics.to_coordinator(fleet, node, topics.FILES)
        self._probe_topic = topics.inbox(fleet, site, node, node, site, topics.CONTROL)
        """The topic from this node to itself, on which probes measure the link and the broker's size limit."""
        self.topic_filters = (
            *topics.inbox_filters(fleet, site, node, topics.CONTROL),
            topics.from_coordinator(fleet, site, node, topics.FILES),
            self._presence_topic,
        )
        """The topics to subscribe to with QoS 1: control messages, file downloads and the node's own presence."""

    @property
    def last_will(self) -> Will:
        """The message that the node is offline. The broker publishes it if the connection breaks, the agent on exit."""
        core = self._core
        return Will(
            topic=self._presence_topic,
            payload=messages.encode(Presence(core.node, core.nonce, online=False, stopped=core.exited)),
        )

    def messages_for(self, effect: PublishEffect) -> list[OutgoingMessage]:
        """Return the messages to publish, in order. Raises TooLarge if a message is too large even in fragments."""
        match effect:
            case SendControl(Heartbeat() | HeartbeatDelta() as heartbeat):
                # The next heartbeat replaces a lost one, so QoS 0 is enough. On a link that is paid by the byte,
                # heartbeats are rare (`slow_heartbeats`). They use QoS 1, whose acknowledgement saves a keepalive ping.
                qos = 1 if self._core.slow_heartbeats else 0
                if isinstance(heartbeat, Heartbeat):
                    heartbeat = self._delta_writer.compress(heartbeat, self._payload_limit)
                return self._encode(self._control_topic, heartbeat, qos)
            case SendControl(message):
                if isinstance(message, Announce):  # the node introduces itself, so the next heartbeat is a full one
                    self._delta_writer.reset()
                # A lost answer to an operator's query is requested again, and a report of alarms is repeated.
                qos = 0 if isinstance(message, LogChunk | StatsAnswer | ExampleAnswer | AlarmReport) else 1
                return self._encode(self._control_topic, message, qos)
            case PublishPresence(presence):
                return self._encode(self._presence_topic, presence, qos=1, retain=True)
            case SendFileFrame(payload):
                return [OutgoingMessage(self._files_topic, payload, qos=0, retain=False)]
            case ProbeLink(probe):
                # A probe is never fragmented, because its length is what it tests.
                return [OutgoingMessage(self._probe_topic, messages.encode(probe), qos=0, retain=False)]

    def on_bus_event(self, now: float, event: BusEvent) -> None:
        """Pass a bus event to the core. Raises WireError, with a `reason`, if a message is dropped."""
        match event:
            case Connected(max_payload):
                self._max_payload_bytes = max_payload
                self._codec.on_connected(max_payload)
                self._core.on_connected(now, max_payload)
                if event.all_refused:
                    self._core.on_revoked("the broker refuses it every topic, as it does for a revoked node", now)
            case Disconnected():
                self._core.on_disconnected()
                if event.revoked:
                    self._core.on_revoked("the broker reports that its certificate is revoked", now)
            case Received(topic, payload, retain):
                self._receive(now, topics.parse(topic), payload, retain)

    def _receive(self, now: float, route: topics.Route, payload: bytes, retain: bool) -> None:
        if not payload:
            return  # someone cleared a retained message
        if route.sender not in (COORDINATOR, self._core.node):
            # Reject it unread, because decoding can take much more memory than the message itself.
            self._core.rejected_messages += 1
            return
        if route.kind == topics.FILES and route.sender == COORDINATOR:
            self._core.on_file_frame(payload, now)
            return
        message = self._codec.decode(route.sender, route.kind, payload)
        if message is None or (retain and isinstance(message, Presence) and message.online):
            return  # a retained presence is stale, and matters only if it says that this node is offline
        self._core.on_message(message, route.sender, now)
        if isinstance(message, Probe):
            # The probe may have lowered the measured size limit (`profile.payload_bytes`). The codec's `on_connected`
            # only sets the size above which it fragments messages.
            self._codec.on_connected(self._payload_limit)

    @property
    def _payload_limit(self) -> int:
        return min_known_limit(self._max_payload_bytes, self._core.profile.payload_bytes)

    def _encode(self, topic: str, message: ControlMessage, qos: int, retain: bool = False) -> list[OutgoingMessage]:
        return [OutgoingMessage(topic, payload, qos, retain) for payload in self._codec.encode(message)]
