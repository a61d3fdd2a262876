"""The simulator's MQTT brokers and connections, with rates, latency, loss, outages and restarts.

A `Port` is a node's network interface, and a frame is one MQTT message. Topics, filters and payloads are the real ones.
A message to one node has the topic `fog/v1/{fleet}/{plane}/{site}/{receiver}/{sender}/{kind}`, where a site is a group
of nodes on one local network.

Without site brokers, every message passes through its sender's uplink, the single broker in the cloud, and each
receiver's downlink. A node with a `local` interface is at a site that has its own broker. Messages within the site use
only local interfaces. A message that leaves the site takes the node's own uplink or, if the site has a bridge (a link
between its broker and the cloud's), the local interface and then the bridge, which it crosses once.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from msgspec import Struct
from msgspec.structs import replace

from fog_common.bus.base import BusEvent, Connected, Disconnected, LinkStats, Received, Will
from fog_common.energy.model import EnergyBreakdown
from fog_common.ids import CLOUD_SITE
from fog_common.wire.topics import ALL_SITES, BULK
from fog_sim.faults import KEEPALIVE_S, SLOW_LATENCY_S, SLOW_RATE_BYTES_S
from fog_sim.interfaces import NetworkInterface, Port
from fog_sim.mobility import Mobility
from fog_sim.virtual_time import Action, Kernel

_MQTT_HEADER_BYTES: Final = 8


class FilterTable:
    """Finds the subscribers of a topic. Filters may use the wildcard '+', but not '#'."""

    def __init__(self) -> None:
        self._subscribers: dict[str, dict[Connection, None]] = {}
        self._wildcards: dict[int, list[tuple[int, ...]]] = {}
        """For each number of topic levels, the few combinations of positions at which some filter has a '+'."""

    def add(self, filter_: str, connection: Connection) -> None:
        self._subscribers.setdefault(filter_, {})[connection] = None
        levels = filter_.split("/")
        wildcard_levels = tuple(index for index, level in enumerate(levels) if level == "+")
        known_patterns = self._wildcards.setdefault(len(levels), [])
        if wildcard_levels not in known_patterns:
            known_patterns.append(wildcard_levels)

    def discard(self, filter_: str, connection: Connection) -> None:
        self._subscribers.get(filter_, {}).pop(connection, None)

    def match(self, topic: str) -> list[Connection]:
        """Return each connection with a matching filter once. Those of one filter are in order of subscription."""
        subscribers: dict[Connection, None] = {}
        levels = topic.split("/")
        for wildcard_levels in self._wildcards.get(len(levels), ()):
            pattern = levels.copy()
            for index in wildcard_levels:
                pattern[index] = "+"
            if matching := self._subscribers.get("/".join(pattern)):
                subscribers |= matching
        return list(subscribers)


class Packet(Struct, frozen=True, gc=False):
    """A message in transit, which all its receivers share."""

    event: Received
    size_bytes: int
    """The size on a link, including the topic and the header."""
    plane: str
    """The topic level that gives the kind of traffic: `d2d` within a site, `to` across sites, `cast` for broadcasts,
    `node` for nodes' online status and `ctl` for users' requests.
    """
    stays_in_site: bool
    """The message does not leave the sender's site."""


def _make_packet(topic: str, payload: bytes, retained: bool = False) -> Packet:
    parts = topic.split("/", 5)
    plane = parts[3] if len(parts) > 4 else ""
    stays_in_site = plane == "d2d" or (plane == "cast" and parts[4] != ALL_SITES)
    size_bytes = len(payload) + len(topic) + _MQTT_HEADER_BYTES
    return Packet(Received(topic, payload, retained), size_bytes, plane, stays_in_site)


class Carrier(Protocol):
    """A custom link model that replaces a port's uplink and tracks each connection."""

    def can_connect(self) -> bool: ...

    def opened(self, connection: Connection) -> None: ...

    def closed(self, connection: Connection) -> None: ...

    def send(self, connection: Connection, packet: Packet, on_arrival: Action) -> None: ...

    def receive(self, connection: Connection, packet: Packet, on_arrival: Action) -> None: ...

    def stats(self, connection: Connection) -> LinkStats: ...


class Connection:
    """One client's connection to the simulated broker. It takes the place of the real MQTT client (`Bus`).

    `open` means that the client wants to be connected, and `online` means that the broker has it connected. A
    connection that is open but not online reconnects by itself. Each time it comes online a new session begins, and
    messages that were in transit to an earlier session are dropped.
    """

    def __init__(
        self,
        broker: SimBroker,
        port: Port,
        on_event: Callable[[BusEvent], None],
        will: Will | None = None,
        energy_account: EnergyBreakdown | None = None,
    ) -> None:
        """Create a closed connection. The radio energy of its frames is added to `energy_account`."""
        self.energy_account = energy_account
        self.broker = broker
        self.port = port
        self.on_event = on_event
        self.will = will
        self.filters: dict[str, None] = {}
        self.online = False
        self.open = False
        self.session = 0
        """Number of times that the connection came online."""
        self._was_slowed = False

    @property
    def stats(self) -> LinkStats | None:
        """The connection's measurements of its link, or None unless a `Carrier` models it or a fault has slowed it."""
        if (carrier := self.broker.carriers.get(self.port)) is not None:
            return carrier.stats(self)
        link = self.port.link
        self._was_slowed |= link is not self.port.normal_link
        return (
            LinkStats(up_bytes_per_s=link.up_bytes_s, down_bytes_per_s=link.down_bytes_s) if self._was_slowed else None
        )

    def start(self) -> None:
        self.open = True
        self.broker.connect(self)

    def subscribe(self, *filters: str, qos: int = 0) -> None:
        for filter_ in filters:
            if filter_ not in self.filters:
                self.filters[filter_] = None
                if self.online:
                    self.broker.subscribe(self, filter_)

    def unsubscribe(self, *filters: str) -> None:
        for filter_ in filters:
            self.filters.pop(filter_, None)
            self.broker.filters.discard(filter_, self)

    def publish(self, topic: str, payload: bytes | bytearray | memoryview, qos: int = 0, retain: bool = False) -> None:
        if self.online:
            self.broker.publish(self, topic, bytes(payload), qos, retain)

    def close(self, final_message: Will | None = None) -> None:
        if final_message is not None:
            self.publish(final_message.topic, final_message.payload, final_message.qos, final_message.retain)
        self.open = False
        self.broker.drop(self, "closed", with_will=False)

    def kill(self) -> None:
        """Simulate the death of the process. The broker gets a RST at once, and publishes the will."""
        self.open = False
        self.broker.drop(self, "killed", with_will=True)

    def vanish(self) -> None:
        """Simulate a power loss. The broker notices when the keepalive expires, or when the machine is back."""
        self.open = False
        self.on_event = lambda event: None
        self.broker.kernel.after(KEEPALIVE_S, partial(self.broker.expire, self, self.session))


class SimBroker:
    """Models the cloud's broker and all site brokers, and injects network faults."""

    def __init__(self, kernel: Kernel, seed: int) -> None:
        self.kernel = kernel
        self.filters = FilterTable()
        self.up = True
        self.connections: dict[Connection, None] = {}
        self.retained: dict[int, dict[str, bytes]] = {}
        """The retained payloads, by the number of slashes in the topic and then by topic.

        The grouping avoids comparing each subscription with every node's status topic.
        """
        self.mobility: Mobility | None = None
        """If this is set, sites have no brokers, and the local interfaces carry frames between nodes in range."""
        self.frames = 0
        self.lost_frames = 0
        self.bridges: dict[str, NetworkInterface] = {}
        """The link between each site's broker and the cloud's. Nodes at a site without one use their own uplinks."""
        self.carriers: dict[Port, Carrier] = {}
        self.severed_sites: set[str] = set()
        """The sites that are cut off from the cloud. Traffic within them continues."""
        self.bytes: dict[str, dict[str, int]] = {}
        """The payload bytes received, by broker (a site or `cloud`) and by plane."""
        self.on_message: Callable[[str, bytes], None] = lambda topic, payload: None
        """Called with every message that a broker receives."""
        self._random = random.Random(f"broker-{seed}")

    def connections_of(self, port: Port) -> list[Connection]:
        return [connection for connection in self.connections if connection.port is port]

    def connect(self, connection: Connection, delay: float | None = None) -> None:
        """Bring a connection online after a round trip, retrying with jitter while the broker or the link is down."""
        port = connection.port

        def attempt() -> None:
            if not connection.open or connection.online:
                return
            # `up` is the state of the cloud's broker. A node at a site with a bridge connects to the site's broker.
            is_broker_down = not (self.up or port.site in self.bridges)
            carrier = self.carriers.get(port)
            if (
                is_broker_down
                or port.is_cut
                or self.kernel.now < port.black_hole_until
                or (carrier is not None and not carrier.can_connect())
            ):
                self.connect(connection, self._random.uniform(0.2, 2.0))
                return
            connection.online = True
            connection.session += 1
            self.connections[connection] = None
            if carrier is not None:
                carrier.opened(connection)
            for filter_ in connection.filters:
                self.subscribe(connection, filter_)
            connection.on_event(Connected())

        self.kernel.after(2 * port.link.latency_s if delay is None else delay, attempt)

    def subscribe(self, connection: Connection, filter_: str) -> None:
        self.filters.add(filter_, connection)
        site = connection.port.site
        retained = self.retained.get(filter_.count("/"), {})
        candidate_topics = retained if "+" in filter_ else [filter_]
        for topic in candidate_topics:
            if topic in retained and _matches(filter_, topic) and site not in self.severed_sites:
                packet = _make_packet(topic, retained[topic], retained=True)
                if site in self.bridges:
                    self._send_over_bridge(site, [connection], packet)
                else:
                    self._deliver(connection, packet)

    def publish(self, sender: Connection, topic: str, payload: bytes, qos: int, retain: bool) -> None:
        """Send a message through the sender's link, one or two brokers, and each subscriber's link.

        The messages of one connection stay in order.
        """
        port = sender.port
        packet = _make_packet(topic, payload)
        if self.mobility is not None:
            is_direct = False
            if packet.plane in ("d2d", "to"):
                receiver_node, sender_node = topic.split("/")[5:7]
                is_direct = self.mobility.takes_direct_link(sender_node, receiver_node, len(payload), self.kernel.now)
            packet = replace(packet, stays_in_site=is_direct)
        interface = self._interface_for(port, packet)
        # The topic's kind begins with "bulk~" for a job's traffic, as opposed to control messages.
        is_task_data = f"/{BULK}~" in topic
        on_arrival: Action = partial(self._accept, sender, sender.session, packet, retain)
        if interface is port and port in self.carriers:
            self.carriers[port].send(sender, packet, on_arrival)
        elif qos == 0 and interface.link.loss and self._random.random() < interface.link.loss:
            self.lost_frames += 1
            interface.send(self.kernel, packet.size_bytes, lambda: None, sender.energy_account, is_task_data)
        else:
            interface.send(self.kernel, packet.size_bytes, on_arrival, sender.energy_account, is_task_data)

    def _interface_for(self, port: Port, packet: Packet) -> NetworkInterface:
        if port.local is not None and (packet.stays_in_site or port.site in self.bridges):
            return port.local
        return port

    def _accept(
        self, sender: Connection, session: int, packet: Packet, retain: bool, is_retransmission: bool = False
    ) -> None:
        """Hand a message that has crossed its sender's link to a broker, unless a fault delays or drops it."""
        port = sender.port
        # TCP retransmits a message only within the connection that sent it.
        if is_retransmission and not (sender.online and sender.session == session):
            return
        if self.kernel.now < port.black_hole_until:
            self.kernel.at(
                port.black_hole_until, partial(self._accept, sender, session, packet, retain, is_retransmission=True)
            )
        elif port.is_cut:
            return
        elif self._interface_for(port, packet) is port:
            if self.up and port.site not in self.severed_sites:
                self._route(packet, retain)
        elif self.up or port.site:  # a site's own broker works even while the cloud's is down
            self._route_in_site(port.site, packet, retain)

    def _route_in_site(self, site: str, packet: Packet, retain: bool) -> None:
        for connection in self._receive_and_match(site, packet):
            if connection.port.site == site or self.mobility is not None:
                self._deliver(connection, packet)
        if not packet.stays_in_site and site not in self.severed_sites:
            self.bridges[site].send(
                self.kernel, packet.size_bytes, lambda: self._route(packet, retain, site) if self.up else None
            )

    def _route(self, packet: Packet, retain: bool, origin: str = "") -> None:
        """Route a message at the cloud's broker.

        `origin` is the site whose bridge it came through, and whose nodes have therefore received it already.
        """
        if retain:
            self.retained.setdefault(packet.event.topic.count("/"), {})[packet.event.topic] = packet.event.payload
        bridged_subscribers: dict[str, list[Connection]] = {}
        for connection in self._receive_and_match(CLOUD_SITE, packet):
            site = connection.port.site
            if site in self.severed_sites:
                continue
            if site not in self.bridges:
                self._deliver(connection, packet)
            elif site != origin:
                bridged_subscribers.setdefault(site, []).append(connection)
        for site, connections in bridged_subscribers.items():
            self._send_over_bridge(site, connections, packet)

    def _receive_and_match(self, broker: str, packet: Packet) -> list[Connection]:
        """Record that a broker has received a message, and return its subscribers at all brokers."""
        self.frames += 1
        self.on_message(packet.event.topic, packet.event.payload)
        self._count_bytes(broker, packet)
        return self.filters.match(packet.event.topic)

    def _send_over_bridge(self, site: str, connections: list[Connection], packet: Packet) -> None:
        """Send a message down a site's bridge once, then to each of its connections."""

        def on_arrival() -> None:
            self._count_bytes(site, packet)
            for connection in connections:
                self._deliver(connection, packet)

        self.bridges[site].receive(self.kernel, packet.size_bytes, on_arrival)

    def _deliver(self, connection: Connection, packet: Packet) -> None:
        on_arrival = partial(self._on_delivered, connection, connection.session, packet.event)
        port = connection.port
        interface = self._interface_for(port, packet)
        if interface is port and port in self.carriers:
            self.carriers[port].receive(connection, packet, on_arrival)
        else:
            interface.receive(self.kernel, packet.size_bytes, on_arrival, connection.energy_account)

    def _on_delivered(self, connection: Connection, session: int, event: Received) -> None:
        """Hand a message that has crossed its receiver's link to the client, unless a fault delays or drops it."""
        port = connection.port
        if self.kernel.now < port.black_hole_until:
            self.kernel.at(port.black_hole_until, partial(self._on_delivered, connection, session, event))
        elif connection.online and connection.session == session and not port.is_cut:
            connection.on_event(event)

    def _count_bytes(self, broker: str, packet: Packet) -> None:
        planes = self.bytes.setdefault(broker, {})
        planes[packet.plane] = planes.get(packet.plane, 0) + len(packet.event.payload)

    def drop(self, connection: Connection, reason: str, with_will: bool) -> None:
        """End a connection on both sides. If it is still open, it reconnects."""
        self._close_on_broker(connection, with_will)
        if connection.open:
            connection.on_event(Disconnected(reason))
            self.connect(connection, self._random.uniform(0.2, 2.0))

    def _close_on_broker(self, connection: Connection, with_will: bool) -> None:
        was_online = connection.online
        connection.online = False
        self.connections.pop(connection, None)
        for filter_ in connection.filters:
            self.filters.discard(filter_, connection)
        if connection.port in self.carriers:
            self.carriers[connection.port].closed(connection)
        if with_will and was_online:
            self.publish_will(connection)

    def publish_will(self, connection: Connection) -> None:
        if self.up and connection.will is not None and connection.port.site not in self.severed_sites:
            will = connection.will
            self.kernel.after(0.0, lambda: self._route(_make_packet(will.topic, will.payload), will.retain))

    def restart(self, downtime_s: float) -> None:
        """Take the cloud's broker down for `downtime_s`, losing its retained messages. Site brokers stay up."""
        self.up = False
        self.retained.clear()
        for connection in [c for c in self.connections if c.port.site not in self.bridges]:
            self.drop(connection, "broker restarted", with_will=False)
        self.kernel.after(downtime_s, lambda: setattr(self, "up", True))

    def sever(self, site: str, seconds: float) -> None:
        """Cut a site off from the cloud for a while. Messages that would cross are lost, but its broker stays up."""
        self.severed_sites.add(site)
        self.kernel.after(seconds, lambda: self.severed_sites.discard(site))

    def cut(self, port: Port, seconds: float) -> None:
        """Cut a node's link for a while; both ends of its connections notice at once."""
        port.is_cut = True
        for connection in self.connections_of(port):
            self.drop(connection, "link cut", with_will=True)
        self.kernel.after(seconds, lambda: setattr(port, "is_cut", False))

    def black_hole(self, port: Port, seconds: float) -> None:
        """Hold back all frames of a node for a while; the broker drops its connections after their keepalive."""
        port.black_hole_until = max(port.black_hole_until, self.kernel.now + seconds)
        if seconds > KEEPALIVE_S:
            for connection in self.connections_of(port):
                self.kernel.after(KEEPALIVE_S, partial(self.expire, connection, connection.session))

    def expire(self, connection: Connection, session: int) -> None:
        """Drop a connection whose keepalive has run out, unless it has reconnected since that session."""
        if connection.online and connection.session == session:
            self.drop(connection, "keepalive", with_will=True)

    def half_open(self, port: Port, seconds: float) -> None:
        """Close the broker's end of a node's connections, and publish their wills.

        The node notices after `seconds`, or when its keepalive expires if that is sooner.
        """

        def notice_drop(connection: Connection, session: int) -> None:
            if connection.open and connection.session == session:
                self.drop(connection, "half open", with_will=False)

        for connection in self.connections_of(port):
            self._close_on_broker(connection, with_will=True)
            self.kernel.after(min(seconds, KEEPALIVE_S), partial(notice_drop, connection, connection.session))

    def reset(self, port: Port) -> None:
        for connection in self.connections_of(port):
            self.drop(connection, "reset", with_will=True)

    def slow(self, port: Port, seconds: float) -> None:
        link = port.link = replace(
            port.normal_link, up_bytes_s=SLOW_RATE_BYTES_S, down_bytes_s=SLOW_RATE_BYTES_S, latency_s=SLOW_LATENCY_S
        )

        def restore() -> None:
            if port.link is link:  # otherwise it was slowed again meanwhile
                port.link = port.normal_link

        self.kernel.after(seconds, restore)


def _matches(filter_: str, topic: str) -> bool:
    """Whether a filter matches a topic that has as many levels."""
    filter_levels, levels = filter_.split("/"), topic.split("/")
    return all(filter_level in ("+", level) for filter_level, level in zip(filter_levels, levels, strict=True))
