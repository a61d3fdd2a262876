"""The baseline for the time of a federated round: the same bytes over the same broker, with the MQTT client paho alone.

In each round, this process broadcasts the weights and every node, a process of its own, sends them back. There is no
hashing, fsync, averaging or retransmission. The format is fixed so that results stay comparable: float32 parameters,
QoS 1, and chunks of 256 KiB after a header of 8 bytes.

`measure` starts each node as:

    python -m bench.rawloop PORT NODE BYTES [CA [CERTIFICATE KEY]]
"""

from __future__ import annotations

import os
import queue
import socket
import statistics
import struct
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Any, Final

import paho.mqtt.client as mqtt

PARAMETERS: Final = 1_000_000
CHUNK_BYTES: Final = 256 * 1024
HEADER: Final = struct.Struct("<II")  # round, chunk


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the user and system time of these processes so far.

    This reads Linux's CPU clock of each process, because /proc only counts in steps of 10 ms.
    """
    # The clock id is the one that clock_getcpuclockid(pid) returns.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def _chunk_count(size: int) -> int:
    return -(-size // CHUNK_BYTES)


def _client(
    port: int, name: str, topic: str, tls_files: Sequence[str]
) -> tuple[mqtt.Client, queue.SimpleQueue[tuple[str, bytes]]]:
    """Return a connected and subscribed client, and the queue of the (topic, payload) pairs that it receives."""
    inbox: queue.SimpleQueue[tuple[str, bytes]] = queue.SimpleQueue()
    ready: queue.SimpleQueue[None] = queue.SimpleQueue()
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id=name, protocol=mqtt.MQTTv5)
    client.on_connect = lambda c, *_: c.subscribe(topic, qos=1)
    client.on_subscribe = lambda *_: ready.put(None)
    client.on_message = lambda _c, _u, message: inbox.put((message.topic, message.payload))
    if tls_files:
        client.tls_set(*tls_files)  # type: ignore[arg-type]
    client.connect("127.0.0.1", port)
    connection = client.socket()
    assert isinstance(connection, socket.socket)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # as foglearn does
    client.loop_start()
    ready.get(timeout=10)
    return client, inbox


def _publish(client: mqtt.Client, topic: str, round_number: int, vector: memoryview) -> None:
    for chunk in range(_chunk_count(len(vector))):
        client.publish(
            topic, HEADER.pack(round_number, chunk) + vector[chunk * CHUNK_BYTES : (chunk + 1) * CHUNK_BYTES], qos=1
        )


def _store_chunk(buffer: bytearray, payload: bytes) -> int:
    """Copy the chunk to its place in the buffer, and return its round number."""
    round_number, chunk = HEADER.unpack_from(payload)
    buffer[chunk * CHUNK_BYTES : chunk * CHUNK_BYTES + len(payload) - HEADER.size] = memoryview(payload)[HEADER.size :]
    return int(round_number)


def run_node(port: int, name: str, size: int, tls_files: Sequence[str]) -> None:
    """Send back each complete broadcast, until an empty message arrives."""
    client, inbox = _client(port, name, "raw/down", tls_files)
    buffer = bytearray(size)
    received_chunks = 0
    chunks = _chunk_count(size)
    client.publish("raw/up/hello", name, qos=1)
    while True:
        _, payload = inbox.get()
        if not payload:
            break
        round_number = _store_chunk(buffer, payload)
        received_chunks += 1
        if received_chunks == chunks:
            received_chunks = 0
            _publish(client, f"raw/up/{name}", round_number, memoryview(buffer))
    client.disconnect()


def measure(
    port: int,
    nodes: int = 4,
    rounds: int = 20,
    warmup: int = 3,
    parameters: int = PARAMETERS,
    extra_pids: Iterable[int] = (),
    ca: str = "",
    login: Sequence[str] = (),
) -> dict[str, Any]:
    """Run the loop, and return the wall seconds of its rounds with their statistics, and the CPU seconds per round.

    Args:
        extra_pids: Further processes whose CPU time counts, such as the broker.
        ca: The CA certificate file of a broker with TLS, or empty for plain text.
        login: The files of a client certificate and its key, for a broker that requires them.
    """
    size = 4 * parameters
    tls_files = [ca, *login] if ca else []
    client, inbox = _client(port, "raw-root", "raw/up/+", tls_files)
    names = [f"raw-{index}" for index in range(nodes)]
    processes = [
        subprocess.Popen([sys.executable, "-m", "bench.rawloop", str(port), name, str(size), *tls_files])
        for name in names
    ]
    try:
        for _ in names:
            inbox.get(timeout=30)
        weights = memoryview(bytes(size))
        buffers = {f"raw/up/{name}": bytearray(size) for name in names}
        pids = [os.getpid(), *(process.pid for process in processes), *extra_pids]
        seconds = []
        cpu_s = 0.0
        for round_number in range(rounds + warmup):
            if round_number == warmup:
                cpu_s = cpu_seconds(pids)
            started_at = time.perf_counter()
            _publish(client, "raw/down", round_number, weights)
            for _ in range(nodes * _chunk_count(size)):
                topic, payload = inbox.get(timeout=60)
                _store_chunk(buffers[topic], payload)
            seconds.append(time.perf_counter() - started_at)
        cpu_s = (cpu_seconds(pids) - cpu_s) / rounds
        client.publish("raw/down", b"", qos=1).wait_for_publish(10)
        for process in processes:
            process.wait(10)
    finally:
        for process in processes:
            if process.poll() is None:
                process.kill()
                process.wait()
        client.disconnect()
        client.loop_stop()
    timed = seconds[warmup:]
    return {
        "seconds": timed,
        "median_s": statistics.median(timed),
        "min_s": min(timed),
        "max_s": max(timed),
        "cpu_s": cpu_s,
        "rounds": len(timed),
        "nodes": nodes,
    }


if __name__ == "__main__":
    run_node(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]), sys.argv[4:])
