"""A simulated network in virtual time, for tests of the transfer endpoints that deliver messages reliably.

It loses, repeats, reorders and corrupts frames (single payloads on the broker), and it freezes, disconnects and
restarts nodes. A message may carry blobs, which are byte strings such as model weights, named by their digest. A node's
incarnation is a number that rises with each restart. In a sealed job, every frame is encrypted with the job's key.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import blake3

from fog_common.crypto.cipher import KEY_BYTES
from fog_common.crypto.primitives import PRIMITIVES
from fog_common.sealing.sealer import FrameKey, Sealer, job_key
from fog_common.transfer.blobs import MemoryBlobs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import (
    Address,
    BlobMeta,
    MessageAcked,
    MessageArrived,
    MessageContent,
    MessageRefused,
    PublishFrame,
    ReceivedMessage,
    TransferLimits,
)
from fog_common.wire import topics
from fog_common.wire.types import CipherName

JOB = "digits"
TOPIC_KIND = f"bulk~{JOB}"


def new_key() -> FrameKey:
    return job_key(PRIMITIVES, PRIMITIVES.random_bytes(KEY_BYTES))


def new_sealer(
    key: FrameKey, name: str, incarnation: int = 1, kind: str = TOPIC_KIND, cipher: CipherName = "aes-gcm"
) -> Sealer:
    sealer = Sealer(PRIMITIVES, name, kind, incarnation)
    sealer.set_key(key, cipher)
    return sealer


def blob_meta(content: bytes) -> BlobMeta:
    return BlobMeta(blake3.blake3(content).hexdigest(), len(content))


@dataclass(kw_only=True)
class NetworkFaults:
    """The probability of each fault per frame. After the time `until`, the network has no faults."""

    loss: float = 0.0
    repeat: float = 0.0
    corrupt: float = 0.0
    reorder: bool = False
    until: float = 60.0


@dataclass
class EndpointHost:
    """One simulated node, with its endpoint, its blobs, and a record of what the endpoint has reported."""

    address: Address
    limits: TransferLimits
    incarnation: int = 1
    roles: frozenset[str] = frozenset()
    blobs: MemoryBlobs = field(default_factory=MemoryBlobs)
    arrived: list[ReceivedMessage] = field(default_factory=list)
    """The messages that this incarnation has received."""
    acked: list[tuple[Any, str]] = field(default_factory=list)
    """(key of the message, receiver) for each sent message that was acknowledged."""
    refused: list[tuple[Any, str, str]] = field(default_factory=list)
    """(key of the message, receiver, reason) for each sent message that was refused."""
    frozen: bool = False
    online: bool = True
    backlog: list[tuple[topics.Route, bytes]] = field(default_factory=list)
    """The frames that have arrived while the node was frozen."""
    address_of: Callable[[str], Address | None] = lambda node: Address(node, "hall", "edge", TOPIC_KIND)
    key: FrameKey | None = None
    """The job's key, or None if the job is not sealed."""

    def __post_init__(self) -> None:
        self.sealer = None if self.key is None else new_sealer(self.key, self.address.node, self.incarnation)
        self.endpoint = Endpoint(
            self.address, "main", JOB, self.incarnation, self.blobs, self.limits, self.address_of, self.sealer
        )

    def add(self, content: bytes, name: str = "") -> BlobMeta:
        """Store a blob under `name`, or else under its digest, and return its description."""
        blob = BlobMeta(name, len(content)) if name else blob_meta(content)
        self.blobs.put(blob.digest, content)
        return blob


class FaultyNetwork:
    """Carries frames between its hosts as an MQTT broker would. All faults are drawn from `seed`."""

    def __init__(
        self, seed: int = 0, faults: NetworkFaults | None = None, delay_s: float = 0.01, key: FrameKey | None = None
    ) -> None:
        self.key = key
        self.now = 0.0
        self.hosts: dict[str, EndpointHost] = {}
        self.faults = faults or NetworkFaults()
        self.delay_s = delay_s
        self.rng = random.Random(seed)
        self.payload_bytes: dict[str, int] = {}
        """The bytes published on each plane, which is a kind of route such as `up`, `down` or `cast` (broadcast)."""
        self.frame_count = 0
        self.decide: Callable[[EndpointHost, ReceivedMessage], str] = lambda host, message: "accept"
        """Says what a host does with a message: `accept`, `park` (leave it unanswered), or a reason to refuse it."""
        self.on_step: Callable[[FaultyNetwork], None] = lambda net: None
        self.should_drop: Callable[[PublishFrame, str], bool] = lambda frame, receiver: False
        """Selects frames that are lost, in addition to the random losses."""
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._last_arrival_at: dict[tuple[str, str], float] = {}
        self._timers: dict[str, float] = {}

    def add_host(
        self,
        node: str,
        site: str = "hall",
        tier: str = "edge",
        roles: Iterable[str] = (),
        limits: TransferLimits | None = None,
    ) -> EndpointHost:
        host = EndpointHost(
            Address(node, site, tier, TOPIC_KIND),
            limits or TransferLimits(),
            roles=frozenset(roles),
            address_of=self.address_of,
            key=self.key,
        )
        self.hosts[node] = host
        return host

    def address_of(self, node: str) -> Address | None:
        """Return a node's address. An unknown node, in whose name a test has made frames, gets a default one."""
        return self.hosts[node].address if node in self.hosts else Address(node, "hall", "edge", TOPIC_KIND)

    # -- faults of nodes -------------------------------------------------------------------

    def call_at(self, when: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (when, next(self._order), action))

    def restart(self, node: str) -> EndpointHost:
        """Replace a host by a new incarnation, which has none of the old one's state or blobs."""
        old = self.hosts[node]
        new = EndpointHost(
            old.address, old.limits, old.incarnation + 1, old.roles, address_of=self.address_of, key=self.key
        )
        self.hosts[node] = new
        self._timers.pop(node, None)
        return new

    def disconnect(self, node: str, reconnect_at: float) -> None:
        host = self.hosts[node]
        host.online = False
        host.endpoint.disconnected(self.now)
        self.pump(host)

        def reconnect() -> None:
            host.online = True
            host.endpoint.connected(self.now)
            self.pump(host)

        self.call_at(reconnect_at, reconnect)

    def freeze(self, node: str, until: float, keep: int = 1000) -> None:
        """Stop a node from reading until that time. It then gets the first `keep` frames, and the rest are lost."""
        host = self.hosts[node]
        host.frozen = True

        def thaw() -> None:
            host.frozen = False
            backlog = host.backlog[:keep]
            host.backlog = []
            for route, payload in backlog:
                host.endpoint.on_frame(self.now, route, payload)
                self.pump(host)

        self.call_at(until, thaw)

    # -- running ---------------------------------------------------------------------------

    def run(self, until: float = 3600.0) -> None:
        """Run until nothing is left to do, or until that time."""
        for host in list(self.hosts.values()):
            self.pump(host)
        while self._heap and self._heap[0][0] <= until:
            self.now, _, action = heapq.heappop(self._heap)
            action()
            self.on_step(self)

    def pump(self, host: EndpointHost) -> None:
        """Act on the pending outputs of the host's endpoint, and schedule its next timer."""
        if self.hosts.get(host.address.node) is not host:
            return
        while outputs := host.endpoint.take():
            for output in outputs:
                match output:
                    case PublishFrame():
                        self.publish(host, output)
                    case MessageArrived(message):
                        self._on_arrived(host, message)
                    case MessageAcked(key, node):
                        host.acked.append((key, node))
                    case MessageRefused(key, node, reason):
                        host.refused.append((key, node, reason))
        due = host.endpoint.next_timer()
        node = host.address.node
        if due is not None and self._timers.get(node, float("inf")) > due:
            self._timers[node] = due
            self.call_at(max(due, self.now), lambda: self._tick(host, due))

    def _tick(self, host: EndpointHost, due: float) -> None:
        if self.hosts.get(host.address.node) is host and self._timers.get(host.address.node) == due:
            del self._timers[host.address.node]
            host.endpoint.on_timer(self.now)
            self.pump(host)

    def _on_arrived(self, host: EndpointHost, message: ReceivedMessage) -> None:
        host.arrived.append(message)
        for blob in message.content.blobs:
            content = host.blobs.get(blob.digest)
            assert content is not None
            assert len(content) == blob.size
            assert blob.digest.startswith("~") or blake3.blake3(content).hexdigest() == blob.digest
        match self.decide(host, message):
            case "accept":
                host.endpoint.accept(message)
            case "park":
                pass
            case reason:
                host.endpoint.refuse(message, reason)

    def publish(self, sender: EndpointHost, frame: PublishFrame) -> None:
        self.frame_count += 1
        self.payload_bytes[frame.plane] = self.payload_bytes.get(frame.plane, 0) + len(frame.payload)
        if not sender.online:
            return
        route = topics.parse(frame.topic)
        assert route.sender == sender.address.node
        for host in list(self.hosts.values()):
            if route.plane == "cast":
                has_role = route.target in {f"{JOB}~{role}" for role in host.roles}
                is_subscribed = has_role and route.scope in {host.address.site, "all"}
            else:
                is_subscribed = (route.target, route.scope) == (host.address.node, host.address.site)
            if is_subscribed and route.kind == host.address.kind:
                self._transmit(sender, host, route, frame)

    def _transmit(self, sender: EndpointHost, receiver: EndpointHost, route: topics.Route, frame: PublishFrame) -> None:
        faults = self.faults
        chance = self.rng.random
        is_faulty = self.now < faults.until
        payload = bytes(frame.payload)
        if self.should_drop(frame, receiver.address.node) or (is_faulty and chance() < faults.loss):
            return
        times = 2 if is_faulty and chance() < faults.repeat else 1
        for _ in range(times):
            delivered = payload
            if is_faulty and chance() < faults.corrupt:
                position = self.rng.randrange(len(payload))
                flipped_byte = payload[position] ^ (1 << self.rng.randrange(8))
                delivered = payload[:position] + bytes([flipped_byte]) + payload[position + 1 :]
            pair = (sender.address.node, receiver.address.node)
            when = self.now + self.delay_s
            if is_faulty and faults.reorder:
                when += self.rng.random() * 10 * self.delay_s
            else:
                when = max(when, self._last_arrival_at.get(pair, 0.0))
                self._last_arrival_at[pair] = when
            self.call_at(when, lambda delivered=delivered: self._deliver(receiver.address.node, route, delivered))  # type: ignore[misc]

    def _deliver(self, node: str, route: topics.Route, payload: bytes) -> None:
        host = self.hosts[node]
        if not host.online:
            return
        if host.frozen:
            host.backlog.append((route, payload))
            return
        host.endpoint.on_frame(self.now, route, payload)
        self.pump(host)


def content(sender: str, to: str, body: bytes, *blobs: BlobMeta) -> MessageContent:
    return MessageContent(sender, to, body, blobs)
