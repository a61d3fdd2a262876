"""Measures the fixed CPU cost of one message on this node before a job starts, for the coordinator's placement.

Two hosts (task runtimes) in this process send a small blob of bytes back and forth. Each message takes the same path as
a job's messages: the task's state machine, hashing, framing, the MQTT client (the bus), the broker, the
acknowledgement, and the thread of the op that it starts. Only this process's CPU time counts. The agent measures the
link's round-trip time separately (fog_agent.daemon.link_probes).
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice, pairwise
from statistics import median
from typing import Final

from msgspec import Struct

from fog_common.bus.base import Bus, BusEvent, Connected, OnEvent, Received
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import Program
from fog_common.runtime.effects import Compute
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import Command, Delivered, Event, Machine, OpCompleted, Peer, Ref, RunOp, Send, Started
from fog_common.runtime.refs import BlobTable, RefStore
from fog_common.system.inbox import get_within
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, PublishFrame
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob, Placement

PROBE_MESSAGES: Final = 12
BLOB_BYTES: Final = 64
TIMEOUT_S: Final = 1.0
"""The time limit for connecting and exchanging all messages. On a slow link, fewer messages are measured."""
_PROBE_NAME: Final = "rally"
"""The placeholder name of the probe's fleet, site, job, role and op."""
_PEER_OF: Final = {"ping": "pong", "pong": "ping"}
_Inbox = queue.SimpleQueue[BusEvent | Compute]


class _ProbeMessage(Struct, frozen=True, tag="Ball"):
    blob: Ref
    """A reference to the bytes, which the host transfers along with the message."""


class _EchoMachine(Machine):
    """A task that runs an op for each message it receives, and sends the result back to its peer."""

    peer_task: str

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started() if self.peer_task == "pong":
                return [RunOp(_PROBE_NAME, {}, ())]
            case Delivered(message=_ProbeMessage(blob)):
                return [RunOp(_PROBE_NAME, {"blob": blob}, ())]
            case OpCompleted(refs=refs):
                return [Send(self.peer_task, _ProbeMessage(refs["blob"]))]
        return []


class _BytesCodec:
    def encode(self, value: bytes) -> bytes:
        return value

    def decode(self, content: bytes | bytearray | memoryview) -> bytes:
        return bytes(content)


def measure_message_seconds(
    connect: Callable[[OnEvent], Bus],
    topic: str,
    clock: Callable[[], float] = time.process_time,
    timeout_s: float = TIMEOUT_S,
) -> float | None:
    """Return the CPU seconds of one message, for its sender and receiver together.

    The result is the median of up to PROBE_MESSAGES messages, or None if none arrived in time. `topic` is a topic on
    which this node can reach itself. Each host's name is appended to its last level.
    """
    inbox: _Inbox = queue.SimpleQueue()
    with closing(connect(inbox.put)) as bus, ThreadPoolExecutor(1, "rally") as executor:
        bus.subscribe(*(topic + name for name in _PEER_OF))
        bus.start()
        exchanges = _exchange_messages(bus, topic, inbox, executor, time.monotonic() + timeout_s)
        times = [clock() for _ in islice(exchanges, PROBE_MESSAGES + 1)]
    return median(after - before for before, after in pairwise(times)) if len(times) > 1 else None


def _exchange_messages(
    bus: Bus, topic: str, inbox: _Inbox, executor: ThreadPoolExecutor, deadline: float
) -> Iterator[None]:
    """Yield at the end of each op, until the time is up or the connection fails.

    No timer ever fires here, so the hosts are always given 0.0 as the current time.
    """
    hosts = {name: _open_probe_host(name) for name in _PEER_OF}
    count = 0
    while (remaining_s := deadline - time.monotonic()) > 0:
        try:
            event = get_within(inbox, remaining_s)
        except queue.Empty:
            return
        if isinstance(event, Compute):  # an op has come back from the executor's thread, and computes nothing
            yield
            count += 1
            hosts[event.task].on_op_completed(0.0, event, {"blob": count.to_bytes(BLOB_BYTES)}, {})
        elif isinstance(event, Received):
            name = event.topic.removeprefix(topic)
            if name in hosts:  # some brokers deliver more than the filters match
                # The plane "d2d" (device to device) is that of messages within one local network.
                route = topics.Route(
                    plane="d2d", scope=_PROBE_NAME, target=name, sender=_PEER_OF[name], kind=hosts[name].me.kind
                )
                hosts[name].on_frame(0.0, route, event.payload)
        elif not isinstance(event, Connected) or event.refused:
            return
        for name, host in hosts.items():
            for effect in host.take_effects():
                if isinstance(effect, PublishFrame):
                    bus.publish(topic + _PEER_OF[name], effect.payload)
                elif isinstance(effect, Compute):
                    executor.submit(inbox.put, effect)


def _open_probe_host(node: str) -> Host:
    """Open a host that acts as the node "ping" or "pong" of a made-up job, and runs the task of the same name."""
    # An address is a node, its site, its tier, and the last level of the topic on which it receives.
    address = Address(node, _PROBE_NAME, "edge", f"{topics.BULK}~{_PROBE_NAME}")
    blobs = BlobTable()
    host = Host(
        address,
        job=_PROBE_NAME,
        incarnation=1,
        program=Program({_PROBE_NAME: _EchoMachine}, (_ProbeMessage,)),
        build=lambda peer: _EchoMachine(peer_task=_PEER_OF[peer.task]),
        refs=RefStore(_BytesCodec(), blobs, node),
        endpoint=Endpoint(address, _PROBE_NAME, _PROBE_NAME, 1, blobs),
        shelf=CheckpointIndex(),  # the stored checkpoints, of which there are none
    )
    # Version 1 of the job's placement, with "ping" as the root task. Both tasks have run `since` that version, and hold
    # no training data (slot -1).
    peers = tuple(
        Peer(task=name, role=_PROBE_NAME, slot=-1, node=name, site=_PROBE_NAME, tier="edge", incarnation=1, since=1)
        for name in _PEER_OF
    )
    placement = Placement(_PROBE_NAME, 1, "ping", peers)
    host.on_placement(0.0, DesiredJob(_PROBE_NAME, {}, placement))
    return host
