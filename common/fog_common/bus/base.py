"""The interface of the bus, its events, and the configuration of the broker.

The bus is a program's connection to the MQTT broker, over which the agents, the coordinator and the command line
`fogctl` talk to each other. It publishes and subscribes, and passes all events to one handler. `mqtt.py` implements it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Final, Protocol

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.bus.address import host_problem, parse_endpoint
from fog_common.wire.types import StrictStruct

ALL_REFUSED_RETRY_S: Final = 30.0
"""If all subscriptions were refused, the bus reconnects after this time, in case the access list has been corrected."""


@dataclass(frozen=True, slots=True)
class Connected:
    """The connection is open, and the broker has answered all subscriptions. Messages can arrive before this event.

    `max_payload` is the broker's largest payload in bytes, or 0 if it is unlimited or unknown.
    """

    max_payload: int = 0
    refused: tuple[str, ...] = ()
    """The topic filters that the broker's access list refuses. No message arrives on them."""
    all_refused: bool = False
    """Whether the access list refuses every filter to this client's certificate, as it does for a revoked node.

    Only MQTT 5 can tell this apart from a broker that is not ready.
    """


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The connection has ended, or an attempt to connect has failed."""

    reason: str
    refused: bool = False
    """Whether a password or a certificate was rejected, so that the next attempt will fail too."""
    revoked: bool = False
    """Whether the broker proved its identity and then said that this client's certificate is revoked."""
    was_subscribing: bool = False
    """Whether the connection ended while the broker had not answered a subscription."""


@dataclass(frozen=True, slots=True)
class SubscriptionDenied:
    """The broker has refused topic filters on an open connection. No message arrives on them."""

    filters: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Received:
    """A message has arrived on a subscribed topic."""

    topic: str
    payload: bytes
    retain: bool = False


BusEvent = Connected | SubscriptionDenied | Disconnected | Received


class LinkStats(Struct, frozen=True):
    """What a bus has measured of its link to the broker, over all its connections. None means not measured yet."""

    sent_bytes: int = 0
    """The bytes sent at the IP level, including headers, TLS, acknowledgements and retransmissions.

    Failed handshakes are not counted. On systems other than Linux it stays 0.
    """
    received_bytes: int = 0
    up_bytes_per_s: float | None = None
    down_bytes_per_s: float | None = None
    rtt_s: float | None = None
    """The shortest recent round trip to the broker."""
    reconnections: int = 0
    outage_s: float = 0.0
    """Length of the last outage that has ended."""
    outage_reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Will:
    """MQTT's last will: a message that the broker publishes when the connection ends without a DISCONNECT."""

    topic: str
    payload: bytes
    qos: int = 1
    retain: bool = True


class Bus(Protocol):
    """A connection to the broker that keeps reconnecting by itself, after a random wait.

    The event handler runs on the bus's thread, and must not block for long.
    """

    @property
    def stats(self) -> LinkStats:
        """The measurements of the link, which are at most about a second old."""
        ...

    def set_keepalive(self, seconds: int) -> None:
        """Override `broker.keepalive_s`.

        For a longer interval the bus may reconnect. That does not count as an outage, and publishes no will.
        """
        ...

    def start(self) -> None: ...

    def subscribe(self, *filters: str, qos: int = 0) -> None:
        """Subscribe now and on every reconnect. May be called at any time, even before start()."""
        ...

    def unsubscribe(self, *filters: str) -> None: ...

    def publish(self, topic: str, payload: bytes | bytearray | memoryview, qos: int = 0, retain: bool = False) -> None:
        """Queue a message without blocking. Delivery is not guaranteed.

        While the bus is disconnected, QoS 0 messages are dropped. QoS 1 messages are kept up to a limit, beyond which
        the oldest is dropped. QoS 1 overtakes queued QoS 0, and messages with the same topic and QoS keep their order.

        Raises:
            TooLarge: The payload exceeds the broker's limit.
            ValueError: The topic contains a wildcard.
        """
        ...

    def close(self, final_message: Will | None = None) -> None:
        """Publish `final_message` if connected, disconnect without triggering the will, and end the thread.

        Idempotent.
        """
        ...


OnEvent = Callable[[BusEvent], None]


class BrokerConfig(StrictStruct):
    """The `broker:` section of every configuration file."""

    host: str = "127.0.0.1"
    """The broker's host name or address. Without TLS only `localhost`, 127.0.0.0/8 and `::1` are accepted, unless
    `insecure` is set.
    """
    port: Annotated[int, Meta(ge=1, le=65_535)] = 1883
    """The broker's port. A broker from `fogctl broker init` listens on 8883 by default."""
    username: str = ""
    """The user name at the broker. It is not needed if the broker takes the name from `tls_cert`."""
    password: str = ""
    """The password for `username`. Prefer `password_file`, which keeps it out of this file."""
    password_file: str = ""
    """A file that contains the password. It is read at start-up. Under systemd, a relative path names a credential in
    `$CREDENTIALS_DIRECTORY`. Otherwise the coordinator and fogctl look next to their configuration file, and the agent
    looks in its working directory.
    """
    tls_ca: str = ""
    """A PEM file with the CA certificate by which the broker is verified. Setting it turns TLS on. Relative paths in
    `tls_ca`, `tls_cert` and `tls_key` start at the folder of the configuration file.
    """
    tls_cert: str = ""
    """A PEM file with the client certificate, for a broker that identifies its users by certificate. It is read again
    for each connection.
    """
    tls_key: str = ""
    """A PEM file with the private key for `tls_cert`."""
    # To seal a job is to encrypt its messages end to end, so that the broker can neither read nor alter them.
    insecure: bool = False
    """Allow plain text: connections without TLS to hosts other than loopback, and jobs that are not sealed. A
    coordinator with this setting does not seal new jobs.
    """
    tls: bool = False
    """Turn TLS on without `tls_ca`, and trust the system's CAs. Use this for a hosted broker."""
    keepalive_s: int = 15
    """The MQTT keep-alive interval in seconds. An MQTT 5 broker may announce another one, which is then used. A silent
    connection pings at least every 50 s whatever this is, so that a NAT does not forget it.
    """
    max_payload_bytes: int = 0
    """The largest message to send, for brokers that do not announce their limit, such as AWS IoT Core with 128 KB. `0`
    uses the limit that the broker announces.
    """
    hosts: Annotated[tuple[str, ...], Meta(max_length=16)] = ()
    """The nodes of a broker cluster, in place of `host`, each as `HOST` or `HOST:PORT`. A client connects to one at
    random, and moves to the next when that one fails.
    """

    @property
    def endpoints(self) -> list[BrokerConfig]:
        """A configuration for each node of the broker cluster, or just this one for a single broker."""
        addresses = (parse_endpoint(address, self.port) for address in self.hosts)
        cluster_nodes = [replace(self, host=host, port=port, hosts=()) for host, port in addresses]
        return cluster_nodes or [self]

    @property
    def address_text(self) -> str:
        return ", ".join(f"{endpoint.host}:{endpoint.port}" for endpoint in self.endpoints)

    @property
    def has_tls(self) -> bool:
        return self.tls or bool(self.tls_ca)

    @property
    def login_text(self) -> str:
        """The credential by which the broker knows this client, worded for an error message."""
        if self.tls_cert and not self.username:
            return f"the certificate {self.tls_cert}"
        return f"user {self.username or '(none)'!r}"

    def __repr__(self) -> str:
        """Leave out the password, because the result may end up in a log."""
        return f"{type(self).__name__}({self.username or self.tls_cert or 'nobody'} at {self.address_text})"

    def __post_init__(self) -> None:
        if reason := host_problem(self.host):
            raise ValueError(f"host: {reason}")
        for address in self.hosts:
            parse_endpoint(address, self.port)
        if self.tls_cert and not self.has_tls:
            raise ValueError("tls_cert: it needs TLS; name the broker's CA (tls_ca), or set `tls: true`")
