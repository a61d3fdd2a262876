"""Everything between the bus and the agent's core: what arrives is checked and handed to the core, what the core says becomes messages. Pure.

The daemon and the simulator drive it the same way: subscribe to `filters`, give the connection `farewell` as its will, hand every event of the
bus to `on_bus`, publish the `messages` of every Spoken effect, and close the connection with `farewell`.
"""

from __future__ import annotations

from typing import NamedTuple

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import ProbeLink, SendFileFrame, ShowPresence, Speak
from fog_common.bus.base import BusEvent, Connected, Disconnected, Received, Will
from fog_common.ids import COORDINATOR
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.fragments import ControlCodec, smallest
from fog_common.wire.control.heartbeat_delta import DeltaWriter
from fog_common.wire.control.logs import LogPiece
from fog_common.wire.control.messages import Announce, Control, Heartbeat, HeartbeatDelta, Presence, Probe
from fog_common.wire.data.data_stats import StatsAnswer

Spoken = Speak | ShowPresence | ProbeLink | SendFileFrame
"""Effects of the core that are messages."""


class Outgoing(NamedTuple):
    """The arguments of one Bus.publish."""

    topic: str
    payload: bytes
    qos: int
    retain: bool


class AgentExchange:
    """The messages of one connection; the core belongs to the shell."""

    def __init__(self, fleet: str, core: AgentCore) -> None:
        node, site = core.node, core.profile.site
        self._core = core
        self._codec = ControlCodec(core.nonce)
        self._deltas = DeltaWriter()
        self._max_payload = 0
        """Largest payload that the broker announces, in bytes; 0 = unknown."""
        self._presence = topics.PRESENCE.at(fleet=fleet, node=node)
        self._outbox = topics.to_coordinator(fleet, node)
        self._files = topics.to_coordinator(fleet, node, topics.FILES)
        self._own = topics.inbox(fleet, site, node, node, site, topics.CONTROL)
        self.filters = (
            *topics.inbox_filters(fleet, site, node, topics.CONTROL),
            topics.from_coordinator(fleet, site, node, topics.FILES),
            self._presence,
        )
        """Topic filters of the agent's inbox, for QoS 1."""

    @property
    def farewell(self) -> Will:
        """Says that the node is offline: published by the broker when the connection breaks, and by the agent when it ends."""
        core = self._core
        return Will(topic=self._presence, payload=messages.encode(Presence(core.node, core.nonce, online=False, stopped=core.exited)))

    def messages(self, effect: Spoken) -> list[Outgoing]:
        """What to publish, in this order. TooLarge for a message that no broker takes, even in parts."""
        match effect:
            case Speak(Heartbeat() | HeartbeatDelta() as heartbeat):
                # The next heartbeat replaces a lost one. A slow one has QoS 1, because its acknowledgement spares the connection a ping.
                return self._outgoing(self._outbox, self._shortened(heartbeat), qos=int(self._core.slow))
            case Speak(message):
                if isinstance(message, Announce):
                    self._deltas.reset()
                # A lost piece or answer is asked for again; nothing replaces the others.
                return self._outgoing(self._outbox, message, qos=0 if isinstance(message, LogPiece | StatsAnswer) else 1)
            case ShowPresence(presence):
                return self._outgoing(self._presence, presence, qos=1, retain=True)
            case SendFileFrame(payload):
                return [Outgoing(self._files, payload, 0, False)]
            case ProbeLink(probe):
                return [Outgoing(self._own, messages.encode(probe), 0, False)]  # in one piece, because its length matters

    def on_bus(self, now: float, event: BusEvent) -> None:
        """WireError for a message that is dropped; its `reason` says why."""
        match event:
            case Connected(max_payload):
                self._max_payload = max_payload
                self._codec.connected(max_payload)
                self._core.on_connected(now, max_payload)
                if event.barred:
                    self._core.on_shut_out("the broker refuses it every topic, as it does for a revoked node", now)
            case Disconnected():
                self._core.on_disconnected()
                if event.revoked:
                    self._core.on_shut_out("the broker reports that its certificate is revoked", now)
            case Received(topic, payload, retain):
                self._receive(now, topics.parse(topic), payload, retain)

    def _receive(self, now: float, route: topics.Route, payload: bytes, retain: bool) -> None:
        if not payload:
            return  # someone cleared a retained message
        if route.sender not in (COORDINATOR, self._core.node):  # nothing of it is read: decoding can take much more memory than the message
            self._core.rejected += 1
            return
        if route.kind == topics.FILES and route.sender == COORDINATOR:
            self._core.on_file_frame(payload, now)
            return
        message = self._codec.message(route.sender, route.kind, payload)
        if message is None or (retain and isinstance(message, Presence) and message.online):
            return  # a retained presence of this node is old, unless it says offline
        self._core.on_message(message, route.sender, now)
        if isinstance(message, Probe):
            self._codec.connected(smallest(self._max_payload, self._core.profile.payload_bytes))

    def _shortened(self, heartbeat: Heartbeat | HeartbeatDelta) -> Heartbeat | HeartbeatDelta:
        if isinstance(heartbeat, HeartbeatDelta):
            return heartbeat
        if not self._core.sends_deltas:
            self._deltas.reset()
        return self._deltas.shortened(heartbeat, smallest(self._max_payload, self._core.profile.payload_bytes))

    def _outgoing(self, topic: str, message: Control, qos: int, retain: bool = False) -> list[Outgoing]:
        return [Outgoing(topic, payload, qos, retain) for payload in self._codec.payloads(message)]
