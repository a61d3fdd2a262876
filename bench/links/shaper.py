"""Emulates a bad link between two network namespaces, for benchmarks on kernels without netem.

IP packets pass between two TUN devices through a thread of this process, which delays, limits, drops and records them.
TCP is the kernel's own. One end is a node and the other the server, and `up` is the direction from node to server.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import random
import select
import struct
import subprocess
import threading
import time
from collections import deque
from pathlib import Path
from typing import Final, NamedTuple

from bench.links.link import Link
from bench.peers.network import SERVER_ADDRESS

QUEUE_S: Final = 1.0
"""The length of each direction's drop-tail buffer, in seconds of sending."""
FULL_PACKET_BYTES: Final = 1400
"""A packet with at least this much new TCP payload is "full", which means that it is part of a large message."""
MIN_TRANSFER_PACKETS: Final = 10
"""This many full packets in one direction count as the start of a transfer. A TLS handshake has fewer."""
QUIET_S: Final = 5.0
_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADER: Final = 0x1001
_SYN: Final = 0x02
_BYTES_PER_KBIT: Final = 125


class Packet(NamedTuple):
    """The record of a packet. Times are those of `time.monotonic`."""

    sent_at: float
    arrives_at: float | None
    """When it reaches the other end, or None if it was dropped."""
    port: int
    """The node's port, which tells the connections apart."""
    ip_bytes: int
    payload_bytes: int
    new_bytes: int
    """The bytes of TCP payload that are not retransmissions."""

    @property
    def is_full(self) -> bool:
        return self.new_bytes >= FULL_PACKET_BYTES


class Direction:
    """One direction of a link, and the record of all packets that were offered to it.

    `device` is the TUN device to which the packets are delivered.
    """

    def __init__(self, kbit: float, device: int) -> None:
        self.bytes_per_s = kbit * _BYTES_PER_KBIT
        self.device = device
        self.packets: list[Packet] = []
        self.ip_bytes = 0
        self.full_packets = 0
        """The number of full packets since the last call of `Shaper.await_transfer`."""
        self.free_at = 0.0
        """The time at which all queued packets will have been sent."""
        self.in_flight: deque[tuple[float, bytes]] = deque()
        """The arrival time and the content of each packet that is on its way."""
        self.next_sequence: dict[int, int] = {}
        """For each of the node's ports, the TCP sequence number that follows the payload seen so far."""

    def packets_between(self, start: float, end: float) -> list[Packet]:
        return [packet for packet in self.packets if start <= packet.sent_at <= end]


class Shaper:
    """Connects a namespace to the server's address through an emulated link, for as long as this process lives.

    A flapping link alternates between a window in which it is on and a period in which it drops everything. It stays on
    until the transfer that `await_transfer` waits for begins.
    """

    def __init__(self, namespace: str, address: str, link: Link) -> None:
        self.link = link
        self.connected_at: dict[int, float] = {}
        """For each of the node's ports, the time at which that connection first carried payload."""
        self.transfer_began_at: float | None = None
        self._awaits_transfer = False
        self._active_at: dict[int, float] = {}
        self._nat_expired_ports: set[int] = set()
        self._rng = random.Random(0)
        server_device, node_device = _connect(namespace, address)
        self.up = Direction(link.up_kbit, server_device)
        self.down = Direction(link.down_kbit, node_device)
        self._direction_by_device = {node_device: self.up, server_device: self.down}
        threading.Thread(target=self._run, name=f"shaper {namespace}", daemon=True).start()

    @property
    def ip_bytes(self) -> int:
        """Bytes offered to the link in both directions, including those that it dropped."""
        return self.up.ip_bytes + self.down.ip_bytes

    def is_quiet(self) -> bool:
        """Return whether no large message has passed for QUIET_S. A new agent sends some to probe its link."""
        now = time.monotonic()
        return not any(
            packet.is_full
            for direction in (self.up, self.down)
            for packet in direction.packets_between(now - QUIET_S, now)
        )

    def await_transfer(self) -> None:
        """Watch for the next transfer, without blocking.

        When it begins, `transfer_began_at` is set, and the first window of a flapping link starts.
        """
        self.up.full_packets = self.down.full_packets = 0
        self._awaits_transfer = True

    def _is_off(self, at: float) -> bool:
        return self.transfer_began_at is not None and self.link.is_off(at - self.transfer_began_at)

    def _run(self) -> None:
        while True:
            now = time.monotonic()
            for direction in (self.up, self.down):
                while direction.in_flight and direction.in_flight[0][0] <= now:
                    os.write(direction.device, direction.in_flight.popleft()[1])
            arrival_times = [direction.in_flight[0][0] for direction in (self.up, self.down) if direction.in_flight]
            timeout = max(0.0, min(arrival_times) - time.monotonic()) if arrival_times else None
            for device in select.select(list(self._direction_by_device), [], [], timeout)[0]:
                with contextlib.suppress(BlockingIOError):
                    while True:
                        self._handle_packet(self._direction_by_device[device], os.read(device, 2048), time.monotonic())

    def _handle_packet(self, direction: Direction, data: bytes, now: float) -> None:
        # The offsets below assume IPv4 with a header of 20 bytes (0x45), followed by TCP (protocol 6).
        is_tcp = data[0] == 0x45 and data[9] == 6
        if not is_tcp:
            return
        source, target, sequence = struct.unpack_from("!HHI", data, 20)
        port = source if direction is self.up else target
        if data[33] & _SYN:
            direction.next_sequence[port] = (sequence + 1) % 2**32
            self._active_at[port] = now
            self._nat_expired_ports.discard(port)
        tcp_header_bytes = (data[32] >> 4) * 4
        payload_bytes = len(data) - 20 - tcp_header_bytes
        # Sequence numbers wrap around, so an advance of 2**31 or more is a step back, which means a retransmission.
        sequence_advance = (sequence + payload_bytes - direction.next_sequence.get(port, sequence)) % 2**32
        new_bytes = min(payload_bytes, sequence_advance) if sequence_advance < 2**31 else 0
        if new_bytes:
            direction.next_sequence[port] = (sequence + payload_bytes) % 2**32
            self.connected_at.setdefault(port, now)

        arrives_at = self._arrival_time(direction, len(data), now) if self._nat_passes(port, now) else None
        if arrives_at is not None:
            direction.in_flight.append((arrives_at, data))
        packet = Packet(now, arrives_at, port, len(data), payload_bytes, new_bytes)
        direction.packets.append(packet)
        direction.ip_bytes += len(data)
        if packet.is_full:
            direction.full_packets += 1
        if self._awaits_transfer and direction.full_packets >= MIN_TRANSFER_PACKETS:
            self._awaits_transfer = False
            self.transfer_began_at = now

    def _nat_passes(self, port: int, now: float) -> bool:
        """Record activity on a connection, and return whether the emulated NAT still remembers it."""
        if self.link.nat_idle_s and now - self._active_at.get(port, now) > self.link.nat_idle_s:
            self._nat_expired_ports.add(port)
        self._active_at[port] = now
        return port not in self._nat_expired_ports

    def _arrival_time(self, direction: Direction, size: int, now: float) -> float | None:
        """Queue a packet, and return when it will arrive, or None if it is dropped."""
        if self._is_off(now) or direction.free_at - now > QUEUE_S:
            return None
        direction.free_at = max(direction.free_at, now) + size / direction.bytes_per_s
        arrives_at = direction.free_at + self.link.rtt_ms / 2000
        is_lost = self._rng.random() < self.link.loss or self._is_off(arrives_at)
        return None if is_lost else arrives_at


def namespace_prefix(namespace: str) -> tuple[str, ...]:
    """Return the prefix of a command that runs in a namespace."""
    return ("nsenter", f"--net=/run/netns/{namespace}")


def _connect(namespace: str, address: str) -> tuple[int, int]:
    """Route the traffic between a namespace and the server through two new TUN devices.

    Both ends use Reno congestion control. Return the file descriptors of the server's device and of the node's.
    """
    server_interface, node_interface = f"to-{namespace}", f"in-{namespace}"
    devices = _open_tun(server_interface), _open_tun(node_interface)
    commands = [] if Path("/run/netns", namespace).exists() else [f"netns add {namespace}"]
    commands += [
        f"link set {node_interface} netns {namespace}",
        f"link set {server_interface} up",
        f"route add {address}/32 dev {server_interface} src {SERVER_ADDRESS} congctl reno",
        f"-n {namespace} link set lo up",
        f"-n {namespace} address add {address}/32 dev {node_interface}",
        f"-n {namespace} link set {node_interface} up",
        f"-n {namespace} route add {SERVER_ADDRESS}/32 dev {node_interface} src {address} congctl reno",
    ]
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)
    return devices


def _open_tun(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", name.encode(), _TUN_WITHOUT_HEADER))
    return device
